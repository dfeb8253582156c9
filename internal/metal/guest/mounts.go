package guest

import (
	"context"
	"errors"

	"freehold.dev/freehold/internal/metal/vm"
)

// MountPoint implements [vm.Guest].
func (g *Guests) MountPoint(ctx context.Context, d vm.GuestData, lun int) (path string, err error) {
	g.Update(d)
	err = g.withAgent(ctx, d, func(_ *machine, a *agent) (err error) {
		path, err = a.mountPoint(lun)
		return err
	})
	return path, err
}

func (a *agent) mountPoint(lun int) (string, error) {
	var fileSystems []struct {
		MountPoint string `json:"mountpoint"`
		// Disks are the disks below any partitions, RAID arrays and logical volumes.
		Disks []struct {
			Bus  string `json:"bus-type"`
			Unit int    `json:"unit"`
		} `json:"disk"`
	}
	err := a.call("guest-get-fsinfo", arguments{}, &fileSystems)
	if refused, ok := errors.AsType[*agentError](err); ok && refused.Class == "CommandNotFound" {
		return "", nil
	}
	if err != nil {
		return "", err
	}
	for _, fs := range fileSystems {
		for _, disk := range fs.Disks {
			isSCSI := disk.Bus == "scsi" || disk.Bus == "sas" // the latter on Windows
			if isSCSI && disk.Unit == lun {
				return fs.MountPoint, nil
			}
		}
	}
	return "", nil
}
