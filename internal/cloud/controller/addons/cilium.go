package addons

import (
	"context"
	"fmt"
	"strings"

	"k8s.io/apimachinery/pkg/util/version"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// checkCiliumVersion refuses a version of Cilium that could break the pod network. If something else
// has installed Cilium, it records that version in previous.HealthyVersion.
func (k *kube) checkCiliumVersion(ctx context.Context, a cloudv1.Addon, previous *release) error {
	if previous.Revision == 0 {
		var agent struct {
			Spec struct {
				Template struct {
					Spec struct{ Containers [1]struct{ Image string } }
				}
			}
		}
		if err := ignoreNotFound(k.get(ctx, "/apis/apps/v1/namespaces/"+a.Namespace+"/daemonsets/cilium", &agent)); err != nil {
			return fmt.Errorf("read the version of Cilium: %w", err)
		}
		image, _, _ := strings.Cut(agent.Spec.Template.Spec.Containers[0].Image, "@")
		previous.HealthyVersion = clip(image[strings.LastIndex(image, ":")+1:])
	}
	if problem := ciliumStepProblem(previous, a.Chart.Version); problem != "" {
		return finalError{fmt.Errorf("not installing Cilium %s: %s", a.Chart.Version, problem)}
	}
	return nil
}

// ciliumStepProblem returns why Cilium cannot go from previous to the wanted version, or "".
func ciliumStepProblem(previous *release, wanted string) string {
	const remedy = "first set spec.plugins.cni.version, or the add-on's chart.version, to"
	from, fromErr := version.ParseGeneric(previous.HealthyVersion)
	to, toErr := version.ParseGeneric(wanted)
	if fromErr != nil || toErr != nil {
		return ""
	}
	if previous.Revision == 0 && !from.EqualTo(to) {
		return fmt.Sprintf("the cluster already runs another version, which is left as it is; %s %s", remedy, from)
	}
	step := min(max(to.Minor(), from.Minor()-1), from.Minor()+1)
	if to.Major() != from.Major() || to.Minor() != step {
		return fmt.Sprintf("it changes by one minor version at a time, and %s was the last healthy one; %s a release of %d.%d", from, remedy, from.Major(), step)
	}
	return ""
}
