// Package capability decides which uses of a volume the CSI driver supports.
package capability

import (
	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// The supported file systems. The default is Ext4.
const (
	Ext4 = "ext4"
	XFS  = "xfs"
)

// Check returns an error with the code InvalidArgument unless there are capabilities, and all are supported.
func Check(capabilities ...*csi.VolumeCapability) error {
	if len(capabilities) == 0 {
		return status.Error(codes.InvalidArgument, "a volume capability is required")
	}
	for _, c := range capabilities {
		switch fsType := c.GetMount().GetFsType(); {
		case c.GetAccessType() == nil:
			return status.Error(codes.InvalidArgument, "a volume capability with an access type is required")
		case c.GetAccessMode().GetMode() != csi.VolumeCapability_AccessMode_SINGLE_NODE_WRITER:
			return status.Error(codes.InvalidArgument, "accessModes: a volume is attached to one node at a time; use ReadWriteOnce or ReadWriteOncePod")
		case fsType != "" && fsType != Ext4 && fsType != XFS:
			return status.Errorf(codes.InvalidArgument, "fsType: %.32q is not supported; use ext4 or xfs", fsType)
		}
	}
	return nil
}
