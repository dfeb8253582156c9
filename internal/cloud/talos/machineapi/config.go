package machineapi

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"

	cosiv1alpha1 "github.com/cosi-project/runtime/api/v1alpha1"
	"github.com/cosi-project/runtime/pkg/resource"
	"github.com/cosi-project/runtime/pkg/safe"
	configpb "github.com/siderolabs/talos/pkg/machinery/api/resource/config"
	"github.com/siderolabs/talos/pkg/machinery/config/configloader"
	"github.com/siderolabs/talos/pkg/machinery/config/encoder"
	"github.com/siderolabs/talos/pkg/machinery/config/machine"
	configres "github.com/siderolabs/talos/pkg/machinery/resources/config"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/yamlbudget"
)

// ConfigDigest hashes the canonical form of a machine configuration, ignoring comments, key order
// and formatting.
func ConfigDigest(text []byte) (string, error) {
	p, err := configloader.NewFromBytes(text)
	if err != nil {
		return "", fmt.Errorf("read the machine configuration: %w", err)
	}
	return digest(p)
}

func digest(p interface {
	EncodeBytes(...encoder.Option) ([]byte, error)
}) (string, error) {
	canonical, err := p.EncodeBytes(encoder.WithComments(encoder.CommentsDisabled))
	if err != nil {
		return "", fmt.Errorf("encode the machine configuration: %w", err)
	}
	sum := sha256.Sum256(canonical)
	return hex.EncodeToString(sum[:]), nil
}

// checkConfigSize is an interceptor that checks the configurations in a machine's responses, which
// the resource client would parse without limits. The machine chooses the type of each resource.
func checkConfigSize(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	if err := invoke(ctx, method, req, reply, cc, opts...); err != nil {
		return err
	}
	return checkResource(reply)
}

// checkConfigSizes is like checkConfigSize for lists and watches.
func checkConfigSizes(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, cc, method, opts...)
	return checkedStream{stream}, err
}

type checkedStream struct{ grpc.ClientStream }

func (s checkedStream) RecvMsg(m any) error {
	if err := s.ClientStream.RecvMsg(m); err != nil {
		return err
	}
	return checkResource(m)
}

func checkResource(message any) error {
	var resources []*cosiv1alpha1.Resource
	switch m := message.(type) {
	case interface{ GetResource() *cosiv1alpha1.Resource }:
		resources = append(resources, m.GetResource())
	case *cosiv1alpha1.WatchResponse:
		for _, e := range m.GetEvent() {
			resources = append(resources, e.GetResource(), e.GetOld())
		}
	}
	for _, r := range resources {
		if r.GetMetadata().GetType() != configres.MachineConfigType {
			continue
		}
		var spec configpb.MachineConfigSpec
		err := proto.Unmarshal(r.GetSpec().GetProtoSpec(), &spec)
		if err == nil {
			err = yamlbudget.Check(string(spec.GetYamlMarshalled()), talos.MaxConfigSize)
		}
		if err != nil {
			return fmt.Errorf("read the machine's configuration: %w", err)
		}
	}
	return nil
}

func configMetadata() resource.Metadata {
	return resource.NewMetadata(configres.NamespaceName, configres.MachineConfigType, configres.ActiveID, resource.VersionUndefined)
}

func (c *Client) readConfig(ctx context.Context, o *Observation) error {
	res, err := safe.StateGetByID[*configres.MachineConfig](ctx, c.cosi, configres.ActiveID)
	if err != nil {
		return err
	}
	if o.ConfigDigest, err = digest(res.Provider()); err != nil {
		return err
	}
	cfg := res.Config()
	if cfg.Machine() == nil {
		return nil
	}
	o.Role, o.Schematic.Installer = cloudv1.RoleWorker, cfg.Machine().Install().Image()
	if t := cfg.Machine().Type(); t == machine.TypeControlPlane || t == machine.TypeInit {
		o.Role = cloudv1.RoleControlPlane
		o.APIServerVersion = talos.VersionOf(cfg.Cluster().APIServer().Image())
	}
	o.KubernetesVersion = talos.VersionOf(cfg.Machine().Kubelet().Image())
	return nil
}
