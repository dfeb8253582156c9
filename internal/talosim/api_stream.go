package talosim

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/siderolabs/talos/pkg/machinery/api/common"
	machineapi "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/constants"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/emptypb"
)

const chunkSize = 32 << 10

func sendData(out grpc.ServerStreamingServer[common.Data], data []byte) error {
	for part := range slices.Chunk(data, chunkSize) {
		if err := out.Send(&common.Data{Bytes: part}); err != nil {
			return err
		}
	}
	return nil
}

// Events implements the machine API. It sends an empty message, the requested backlog, and then new
// events.
func (*machineService) Events(in *machineapi.EventsRequest, out grpc.ServerStreamingServer[machineapi.Event]) error {
	s := sessionFrom(out.Context())
	if err := out.Send(&machineapi.Event{Data: &anypb.Any{TypeUrl: "talos/runtime/google.protobuf.Empty"}, ActorId: in.GetWithActorId()}); err != nil {
		return err
	}
	backlog, next, _ := s.events.since(0)
	from := next
	first := next - len(backlog)
	switch {
	case in.GetTailId() != "":
		// An unknown ID has the index -1, which replays the whole backlog.
		lastSeen := slices.IndexFunc(backlog, func(e event) bool { return e.id == in.GetTailId() })
		from = first + lastSeen + 1
	case in.GetTailSeconds() != 0:
		since := time.Now().Add(-time.Duration(in.GetTailSeconds()) * time.Second)
		for i := len(backlog) - 1; i >= 0 && backlog[i].at.After(since); i-- {
			from = first + i
		}
	case in.GetTailEvents() < 0:
		from = first
	case in.GetTailEvents() > 0:
		from = max(first, next-int(in.GetTailEvents()))
	}
	return s.events.follow(out.Context(), from, func(e event) error {
		if in.GetWithActorId() != "" && in.GetWithActorId() != e.actor {
			return nil
		}
		return out.Send(&machineapi.Event{Data: e.data, Id: e.id, ActorId: e.actor})
	})
}

// Logs implements the machine API.
func (*machineService) Logs(in *machineapi.LogsRequest, out grpc.ServerStreamingServer[common.Data]) error {
	s := sessionFrom(out.Context())
	if in.GetNamespace() != "" && in.GetNamespace() != constants.SystemContainerdNamespace {
		return status.Errorf(codes.NotFound, "log \"%s-%s\" was not registered", in.GetNamespace(), in.GetId())
	}
	if !s.hasService(in.GetId()) && !s.logs.has(in.GetId()) {
		return status.Errorf(codes.NotFound, "log %q was not registered", in.GetId())
	}
	return s.sendLog(out, in.GetId(), in.GetTailLines(), in.GetFollow())
}

// sendLog streams the last tail lines of a log, or all of them if tail is negative, and then new
// lines if follow is set.
func (s *session) sendLog(out grpc.ServerStreamingServer[common.Data], id string, tail int32, follow bool) error {
	log := s.logs.open(id)
	lines, next, _ := log.since(0)
	if tail >= 0 {
		lines = lines[max(0, len(lines)-int(tail)):]
	}
	send := func(text string) error { return sendData(out, []byte(text)) }
	if err := send(strings.Join(lines, "")); err != nil || !follow {
		return err
	}
	return log.follow(out.Context(), next, send)
}

// Dmesg implements the machine API.
func (*machineService) Dmesg(in *machineapi.DmesgRequest, out grpc.ServerStreamingServer[common.Data]) error {
	s := sessionFrom(out.Context())
	at := s.bootTime.UTC().Format(time.RFC3339Nano)
	boot := fmt.Sprintf("kern:  notice: [%s]: Linux version %s (simulated)\nkern:    info: [%s]: DMI: %s %s\n",
		at, constants.DefaultKernelVersion, at, manufacturer, productName)
	const noBacklog, wholeBacklog = 0, -1
	if in.GetTail() {
		return s.sendLog(out, "kernel", noBacklog, in.GetFollow())
	}
	if err := sendData(out, []byte(boot)); err != nil {
		return err
	}
	return s.sendLog(out, "kernel", wholeBacklog, in.GetFollow())
}

// Read implements the machine API for the few files that clients rely on, such as the boot ID.
func (*machineService) Read(in *machineapi.ReadRequest, out grpc.ServerStreamingServer[common.Data]) error {
	s := sessionFrom(out.Context())
	var content string
	switch in.GetPath() {
	case "/proc/sys/kernel/random/boot_id":
		content = s.bootID + "\n"
	case "/proc/uptime":
		up := time.Since(s.startTime).Seconds()
		content = fmt.Sprintf("%.2f %.2f\n", up, up)
	case "/etc/hostname", "/proc/sys/kernel/hostname":
		content = s.nodename() + "\n"
	case "/etc/os-release":
		content = fmt.Sprintf("NAME=\"Talos\"\nID=talos\nVERSION_ID=%s\nPRETTY_NAME=\"Talos (%[1]s)\"\n", s.m.version())
	case "/system/state/config.yaml":
		content = string(s.m.Config())
	case etcdDatabasePath:
		if s.m.etcdMemberID() == 0 {
			return status.Errorf(codes.NotFound, "stat %s: no such file or directory", in.GetPath())
		}
		content = string(s.cluster.database())
	default:
		return status.Errorf(codes.Unknown, "stat %s: no such file or directory", in.GetPath())
	}
	return sendData(out, []byte(content))
}

// Kubeconfig implements the machine API. The response is a gzipped tar archive with one file.
func (*machineService) Kubeconfig(_ *emptypb.Empty, out grpc.ServerStreamingServer[common.Data]) error {
	s, err := controlPlaneSession(out.Context(), "kubeconfig")
	if err != nil {
		return err
	}
	cfg, _ := s.config()
	data, err := adminKubeconfig(cfg, s.m.now())
	if err != nil {
		return fmt.Errorf("failed to generate kubeconfig: %w", err)
	}
	var b bytes.Buffer
	z := gzip.NewWriter(&b)
	t := tar.NewWriter(z)
	headerErr := t.WriteHeader(&tar.Header{Typeflag: tar.TypeReg, Name: "kubeconfig", Size: int64(len(data)), ModTime: s.m.now(), Mode: 0o600})
	_, err = t.Write(data)
	if err := errors.Join(headerErr, err, t.Close(), z.Close()); err != nil {
		return fmt.Errorf("archive kubeconfig: %w", err)
	}
	return sendData(out, b.Bytes())
}
