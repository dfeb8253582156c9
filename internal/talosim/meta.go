package talosim

import (
	"context"
	"maps"
	"math"

	machineapi "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// MetaWrite implements the machine API.
func (*machineService) MetaWrite(ctx context.Context, in *machineapi.MetaWriteRequest) (*machineapi.MetaWriteResponse, error) {
	if in.GetKey() > math.MaxUint8 {
		return nil, status.Error(codes.InvalidArgument, "key must be a uint8")
	}
	s := sessionFrom(ctx)
	s.m.updateDisk(func(d *disk) {
		// Replace the map, because copies of the disk share it.
		values := map[uint8]string{}
		maps.Copy(values, d.Meta)
		values[uint8(in.GetKey())] = string(in.GetValue())
		d.Meta = values
	})
	s.putMeta()
	return &machineapi.MetaWriteResponse{Messages: []*machineapi.MetaWrite{{}}}, nil
}

// putMeta publishes the contents of the META partition.
func (s *session) putMeta() {
	var values map[uint8]string
	s.m.mu.Lock()
	if s.m.rec.Disk != nil {
		values = s.m.rec.Disk.Meta
	}
	s.m.mu.Unlock()
	for tag, value := range values {
		key := runtime.NewMetaKey(runtime.NamespaceName, runtime.MetaKeyTagToID(tag))
		key.TypedSpec().Value = value
		s.put(key)
	}
}
