package talosim

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"io"

	"github.com/siderolabs/talos/pkg/machinery/api/common"
	machineapi "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// EtcdSnapshot implements the machine API. The snapshot is an [EtcdDatabase] followed by its
// SHA-256. It needs no quorum.
func (*machineService) EtcdSnapshot(_ *machineapi.EtcdSnapshotRequest, out grpc.ServerStreamingServer[common.Data]) error {
	s, err := controlPlaneSession(out.Context(), "etcd snapshot")
	if err != nil {
		return err
	}
	if id := s.m.etcdMemberID(); id == 0 || !memberUp(s.cluster.views(), id) {
		return errors.New("failed reading etcd snapshot: dial tcp 127.0.0.1:2379: connect: connection refused")
	}
	data := s.cluster.database()
	sum := sha256.Sum256(data)
	return sendData(out, append(data, sum[:]...))
}

// EtcdRecover implements the machine API. It stores a snapshot on the disk without checking it.
func (*machineService) EtcdRecover(in grpc.ClientStreamingServer[common.Data, machineapi.EtcdRecoverResponse]) error {
	s, err := controlPlaneSession(in.Context(), "etcd recover")
	if err != nil {
		return err
	}
	if !s.hasService("etcd") {
		return status.Error(codes.FailedPrecondition, "etcd service is not ready for recovery yet")
	}
	s.m.setEtcdUpload(nil)
	var data []byte
	for {
		chunk, err := in.Recv()
		if errors.Is(err, io.EOF) {
			s.m.setEtcdUpload(data)
			return in.SendAndClose(&machineapi.EtcdRecoverResponse{Messages: []*machineapi.EtcdRecover{{}}})
		}
		if err != nil {
			return err
		}
		data = append(data, chunk.GetBytes()...)
	}
}

func (m *Machine) setEtcdUpload(data []byte) {
	m.update(func(r *record) {
		if r.Disk != nil {
			r.Disk.EtcdUpload = data
		}
	})
}

func (m *Machine) etcdUpload() []byte {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.rec.Disk == nil {
		return nil
	}
	return m.rec.Disk.EtcdUpload
}

// recoverEtcd replaces the cluster with one member that has the data of the uploaded snapshot.
// Members that kept their data fail, whereas real ones would go on as a separate cluster.
func (s *session) recoverEtcd(v view) (uint64, error) {
	upload := s.m.etcdUpload()
	data := upload[:max(0, len(upload)-sha256.Size)]
	wantSum := upload[len(data):]
	sum := sha256.Sum256(data)
	if !bytes.Equal(sum[:], wantSum) {
		return 0, errors.New("error verifying snapshot: it is missing, or its checksum does not match")
	}
	c := s.cluster
	m := newMember(v, false)
	c.kube.Restore(databaseContents(data))
	c.mu.Lock()
	c.members = []member{m}
	c.mu.Unlock()
	s.m.setEtcdUpload(nil)
	return m.ID, nil
}
