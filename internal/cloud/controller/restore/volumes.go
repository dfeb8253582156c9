package restore

import (
	"context"
	"errors"
	"fmt"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// VolumesAtRisk returns the workload data that a restore would erase together with the etcd data of the
// given machines. It omits those that have none. The error names the machines that are unreachable; the
// result is then incomplete.
func VolumesAtRisk(ctx context.Context, clients *access.Cache, machines []*cloud.Machine) (atRisk []cloudv1.MachineVolumes, err error) {
	paths := make([][]string, len(machines))
	errs := make([]error, len(machines))
	listErrs := make([]error, len(machines))
	cluster.ForEach(machines, func(i int, m *cloud.Machine) {
		errs[i] = clients.Call(ctx, m, func(c *machineapi.Client) error {
			files, err := c.EtcdFiles(ctx)
			if err != nil || !files.Data {
				return err
			}
			paths[i], listErrs[i] = c.EphemeralVolumes(ctx)
			return nil
		})
	})
	for i, m := range machines {
		volumes := cloudv1.MachineVolumes{Machine: m.Name, DisplayName: cloud.DisplayName(m), Address: m.Spec.ManagementAddress}
		switch {
		case errs[i] != nil:
			err = errors.Join(err, fmt.Errorf("cannot list the volumes on %s: %s", cluster.Describe(m), access.Cause(errs[i])))
		case listErrs[i] != nil:
			volumes.Error = access.Cause(listErrs[i])
			atRisk = append(atRisk, volumes)
		case len(paths[i]) > 0:
			volumes.Paths = paths[i]
			atRisk = append(atRisk, volumes)
		}
	}
	return atRisk, err
}

// unaccepted returns the volumes at risk whose loss has not been accepted. The error names the machines
// that may have further ones.
func unaccepted(atRisk, accepted []cloudv1.MachineVolumes) (rest []cloudv1.MachineVolumes, err error) {
	byMachine := map[string]cloudv1.MachineVolumes{}
	for _, v := range accepted {
		byMachine[v.Machine] = v
	}
	for _, v := range atRisk {
		covered := byMachine[v.Machine]
		v.Paths = cluster.Filter(v.Paths, func(path string) bool { return !slices.Contains(covered.Paths, path) })
		switch {
		case v.Error != "" && covered.Error != "": // Wiping it unseen was accepted.
		case v.Error != "":
			err = errors.Join(err, fmt.Errorf("cannot list the volumes on machine %s: %s; "+
				"to wipe it regardless, delete this restore and request another with --accept-volume-loss", v.DisplayName, v.Error))
		case len(v.Paths) > 0:
			rest = append(rest, v)
		}
	}
	return rest, err
}
