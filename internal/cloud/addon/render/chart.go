package render

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"helm.sh/helm/v4/pkg/chart/common"
	valuesutil "helm.sh/helm/v4/pkg/chart/common/util"
	chart "helm.sh/helm/v4/pkg/chart/v2"
	"helm.sh/helm/v4/pkg/chart/v2/loader"
	chartutil "helm.sh/helm/v4/pkg/chart/v2/util"
	"helm.sh/helm/v4/pkg/engine"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/addon/source"
)

func renderChart(job source.Job, cluster engine.ClientProvider) ([]addon.Object, error) {
	c, err := loader.LoadArchive(bytes.NewReader(job.Content))
	if err != nil {
		return nil, fmt.Errorf("open the archive: %w", err)
	}
	supported := c.Metadata.KubeVersion
	if supported != "" && !chartutil.IsCompatibleRange(supported, job.Target.KubernetesVersion) {
		return nil, fmt.Errorf("it requires Kubernetes %s, but the cluster runs %s", supported, job.Target.KubernetesVersion)
	}
	for _, wanted := range c.Metadata.Dependencies {
		if !slices.ContainsFunc(c.Dependencies(), func(d *chart.Chart) bool { return d.Name() == wanted.Name }) {
			return nil, fmt.Errorf("the archive lacks its dependency %s", wanted.Name)
		}
	}
	values, err := readValues(job)
	if err != nil {
		return nil, fmt.Errorf("read the values: %w", err)
	}
	if err := chartutil.ProcessDependencies(c, values); err != nil {
		return nil, fmt.Errorf("select the dependencies: %w", err)
	}
	files := map[string]string{}
	for _, crd := range c.CRDObjects() {
		files[crd.Filename] = string(crd.File.Data)
	}
	definitions, err := parseFiles(files, job.Addon.Namespace)
	if err != nil {
		return nil, err
	}
	scope, err := templateScope(job, c, values, definitions)
	if err != nil {
		return nil, err
	}
	if files, err = engine.RenderWithClientProvider(c, scope, cluster); err != nil {
		return nil, err
	}
	objects, err := parseFiles(files, job.Addon.Namespace)
	if err != nil {
		return nil, err
	}
	return arrangeHooks(append(definitions, objects...), job.Target), nil
}

func readValues(job source.Job) (map[string]any, error) {
	return common.ReadValues([]byte(cloud.TrimHelmValues(job.Addon.Values)))
}

// templateScope validates values and returns what the templates can refer to. The chart's own
// definitions count as served, because Helm would install them before it renders.
func templateScope(job source.Job, c *chart.Chart, values map[string]any, definitions []addon.Object) (common.Values, error) {
	version, err := common.ParseKubeVersion(job.Target.KubernetesVersion)
	if err != nil {
		return nil, fmt.Errorf("parse the cluster's version: %w", err)
	}
	capabilities := common.DefaultCapabilities.Copy()
	capabilities.KubeVersion = *version
	capabilities.APIVersions = job.Target.APIVersions
	for _, o := range definitions {
		var crd struct {
			Spec struct {
				Group    string
				Names    struct{ Kind string }
				Versions []struct{ Name string }
			}
		}
		_ = json.Unmarshal(o.Body, &crd) // The cluster rejects a malformed one.
		for _, v := range crd.Spec.Versions {
			apiVersion := crd.Spec.Group + "/" + v.Name
			capabilities.APIVersions = append(capabilities.APIVersions, apiVersion, apiVersion+"/"+crd.Spec.Names.Kind)
		}
	}
	return valuesutil.ToRenderValues(c, values, common.ReleaseOptions{
		Name: job.Addon.Name, Namespace: job.Addon.Namespace,
		Revision: job.Target.Revision, IsInstall: !job.Target.Upgrade, IsUpgrade: job.Target.Upgrade,
	}, capabilities)
}

func parseFiles(files map[string]string, namespace string) (objects []addon.Object, err error) {
	for _, name := range slices.Sorted(maps.Keys(files)) {
		if strings.HasSuffix(name, "NOTES.txt") {
			continue
		}
		more, err := addon.Parse(files[name], namespace, nil)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		objects = append(objects, more...)
	}
	addon.Sort(objects)
	return objects, nil
}

// arrangeHooks moves the hooks of this installation or upgrade before or after the other objects, and
// drops the hooks of other events.
func arrangeHooks(objects []addon.Object, target source.Target) []addon.Object {
	event := "install"
	if target.Upgrade {
		event = "upgrade"
	}
	var definitions, before, regular, after []addon.Object
	weights := map[addon.Ref]int{}
	for _, o := range objects {
		var parsed struct {
			Metadata struct{ Annotations map[string]string }
		}
		_ = json.Unmarshal(o.Body, &parsed) // The cluster rejects malformed metadata.
		events := parsed.Metadata.Annotations["helm.sh/hook"]
		weights[o.Ref], _ = strconv.Atoi(parsed.Metadata.Annotations["helm.sh/hook-weight"])
		if events != "" && o.Is(addon.KindJob, addon.KindPod) {
			o.Hook = true
			o.Digest = addon.Digest(o.Digest, target.Revision) // It runs for every revision.
		}
		switch {
		case events == "" && o.Is(addon.KindNamespace, addon.KindCRD):
			definitions = append(definitions, o)
		case events == "":
			regular = append(regular, o)
		case strings.Contains(events, "pre-"+event):
			before = append(before, o)
		case strings.Contains(events, "post-"+event):
			after = append(after, o)
		case strings.Contains(events, "-install") && !o.Hook:
			// Charts generate passwords this way, so an upgrade must neither change nor delete the object.
			o.CreateOnly = true
			before = append(before, o)
		}
	}
	byWeight := func(a, b addon.Object) int { return cmp.Compare(weights[a.Ref], weights[b.Ref]) }
	slices.SortStableFunc(before, byWeight)
	slices.SortStableFunc(after, byWeight)
	return slices.Concat(definitions, before, regular, after)
}
