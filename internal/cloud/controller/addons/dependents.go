package addons

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
)

// dataOwners lists the objects on which volumes depend.
type dataOwners struct {
	// uids are the objects whose deletion the garbage collector could extend to a volume.
	uids map[string]bool
	// drivers maps each CSI driver or provisioner that is in use to one of its volumes.
	drivers map[string]string
}

func (k *kube) findDataOwners(ctx context.Context) (*dataOwners, error) {
	owners := &dataOwners{uids: map[string]bool{}, drivers: map[string]string{}}
	for _, path := range []string{"/api/v1/persistentvolumeclaims", "/api/v1/persistentvolumes", "/api/v1/namespaces", "/apis/apps/v1/statefulsets"} {
		var dependents list[struct {
			Metadata struct {
				Name            string
				OwnerReferences [8]struct{ UID string }
				Annotations     struct {
					Provisioner string `json:"pv.kubernetes.io/provisioned-by"`
				}
			}
			Spec struct{ CSI struct{ Driver string } }
		}]
		if err := k.get(ctx, path, &dependents); err != nil {
			return nil, fmt.Errorf("check which objects own volumes: %w", err)
		}
		for _, o := range dependents.Items {
			owners.drivers[o.Spec.CSI.Driver] = o.Metadata.Name
			owners.drivers[o.Metadata.Annotations.Provisioner] = o.Metadata.Name
			for _, owner := range o.Metadata.OwnerReferences {
				owners.uids[owner.UID] = true
			}
		}
	}
	return owners, nil
}

func volumeInUse(ref addon.Ref, volume string) error {
	return finalError{fmt.Errorf("cannot remove %s while PersistentVolume %s uses it; delete its volumes, or undo the change", ref, volume)}
}

// checkNoDependents returns an error if anything needs the pods that implement the storage classes and
// definitions among objects. Operators such as Rook create their CSIDriver themselves, so it is not among them.
func (k *kube) checkNoDependents(ctx context.Context, objects []located, data *dataOwners) (err error) {
	for _, o := range objects {
		switch {
		case o.Is(addon.KindStorageClass):
			err = k.checkProvisionerUnused(ctx, o, data)
		case o.Is(addon.KindCRD):
			err = k.checkNoFinalizers(ctx, o)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (k *kube) checkProvisionerUnused(ctx context.Context, o located, data *dataOwners) error {
	var class struct{ Provisioner string }
	if err := k.get(ctx, o.path, &class); err != nil {
		return fmt.Errorf("read %s: %w", o.Ref, err)
	}
	if volume, used := data.drivers[class.Provisioner]; used {
		return volumeInUse(o.Ref, volume)
	}
	return nil
}

// thirdPartyVolume returns a volume whose driver or provisioner is not built in, or "".
func (d *dataOwners) thirdPartyVolume() string {
	const localPathProvisioner = "rancher.io/local-path"
	for _, driver := range slices.Sorted(maps.Keys(d.drivers)) {
		if driver != "" && driver != cloudv1.CSIDriver && driver != localPathProvisioner {
			return d.drivers[driver]
		}
	}
	return ""
}

// checkNoProvisioner returns an error if one of workloads may serve an existing volume. Only its permissions
// and mounts identify a storage operator whose classes and definitions were installed separately.
func (k *kube) checkNoProvisioner(ctx context.Context, workloads []located, data *dataOwners) error {
	volume := data.thirdPartyVolume()
	if volume == "" {
		return nil
	}
	for _, o := range workloads {
		serves, err := k.mayServeVolumes(ctx, o)
		if err != nil {
			return fmt.Errorf("inspect %s: %w", o.Ref, err)
		}
		if serves {
			return finalError{fmt.Errorf("cannot remove %s, which can create or mount volumes and may serve PersistentVolume %s; "+
				"undo the change or, if no volume needs that workload, delete it with kubectl", o.Ref, volume)}
		}
	}
	return nil
}

func (k *kube) mayServeVolumes(ctx context.Context, o located) (bool, error) {
	type podSpec struct {
		ServiceAccountName string
		Volumes            [256]struct{ HostPath struct{ Path string } } // A slice would let a tenant exhaust memory.
	}
	var workload struct {
		Spec struct {
			podSpec
			Template struct{ Spec podSpec }
		}
	}
	if err := k.get(ctx, o.path, &workload); err != nil {
		return false, err
	}
	pod := workload.Spec.Template.Spec
	if o.Is(addon.KindPod) {
		pod = workload.Spec.podSpec
	}
	for _, volume := range pod.Volumes {
		registersWithKubelet := strings.Contains(volume.HostPath.Path, "/plugins_registry")
		if registersWithKubelet {
			return true, nil
		}
	}
	account := cmp.Or(pod.ServiceAccountName, "default")
	request := fields{"spec": fields{
		"user":               "system:serviceaccount:" + o.Namespace + ":" + account,
		"resourceAttributes": fields{"verb": "create", "resource": "persistentvolumes"},
	}}
	var review struct{ Status struct{ Allowed bool } }
	err := k.do(ctx, http.MethodPost, "/apis/authorization.k8s.io/v1/subjectaccessreviews", request, &review)
	return review.Status.Allowed, err
}

// checkNoFinalizers returns an error if a resource of a definition could not be deleted without its operator.
func (k *kube) checkNoFinalizers(ctx context.Context, o located) error {
	var crd struct {
		Spec struct {
			Group    string
			Names    struct{ Kind, Plural string }
			Versions [16]struct {
				Name            string
				Served, Storage bool
			}
		}
	}
	if err := k.get(ctx, o.path, &crd); err != nil {
		return fmt.Errorf("read %s: %w", o.Ref, err)
	}
	ref := addon.Ref{Kind: crd.Spec.Names.Kind}
	for _, v := range crd.Spec.Versions {
		// The storage version can be listed without a conversion webhook.
		if v.Served && (v.Storage || ref.APIVersion == "") {
			ref.APIVersion = crd.Spec.Group + "/" + v.Name
		}
	}
	if ref.APIVersion == "" {
		return nil
	}
	var instances list[liveObject]
	collection := resource{Name: crd.Spec.Names.Plural}
	if err := ignoreNotFound(k.get(ctx, collection.path(ref), &instances)); err != nil {
		return fmt.Errorf("list the resources of %s: %w", o.Ref, err)
	}
	for _, instance := range instances.Items {
		if instance.Metadata.Finalizers[0] != "" {
			ref.Namespace = instance.Metadata.Namespace
			ref.Name = instance.Metadata.Name
			return finalError{fmt.Errorf("cannot remove its pods while %s has a finalizer; delete such resources first, or undo the change", ref)}
		}
	}
	return nil
}

// hasNoVolumes reports whether the storage classes of r are known to have no volumes.
func (c *cache) hasNoVolumes(ctx context.Context, r *release) bool {
	data, err := c.findDataOwners(ctx)
	if err != nil || r.removing() {
		return false
	}
	for _, entry := range r.Entries {
		if !entry.Is(addon.KindStorageClass) {
			continue
		}
		class, err := c.locate(ctx, entry.Ref)
		if err != nil || class.live == nil || c.checkProvisionerUnused(ctx, class, data) != nil {
			return false
		}
	}
	return true
}
