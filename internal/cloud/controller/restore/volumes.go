package restore

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// maxListedVolumes limits the volumes of one machine in a message.
const maxListedVolumes = 50

// VolumesAtRisk describes, for each of the machines that a restore would wipe, the workload data
// that would be lost with its etcd data. The error names the machines that could not be inspected;
// the result is then incomplete.
func VolumesAtRisk(ctx context.Context, clients *access.Cache, machines []*cloud.Machine) (atRisk []string, err error) {
	type inspection struct {
		machine *cloud.Machine
		paths   []string
		err     error
	}
	var inspections []*inspection
	for _, m := range machines {
		inspections = append(inspections, &inspection{machine: m})
	}
	cluster.ForEach(inspections, func(_ int, i *inspection) {
		i.err = clients.Call(ctx, i.machine, func(c *machineapi.Client) error {
			files, err := c.EtcdFiles(ctx)
			if err != nil || !files.Data {
				return err
			}
			i.paths, err = c.EphemeralVolumes(ctx)
			return err
		})
	})
	for _, i := range inspections {
		name := cluster.Describe(i.machine)
		if i.err != nil {
			err = errors.Join(err, fmt.Errorf("cannot list the volumes on %s: %s", name, access.Cause(i.err)))
		} else if len(i.paths) > 0 {
			atRisk = append(atRisk, listPaths(i.paths)+" on "+name)
		}
	}
	return atRisk, err
}

func listPaths(paths []string) string {
	if len(paths) <= maxListedVolumes {
		return strings.Join(paths, ", ")
	}
	return fmt.Sprintf("%s and %d more", strings.Join(paths[:maxListedVolumes], ", "), len(paths)-maxListedVolumes)
}
