package machineapi

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"

	cosiv1alpha1 "github.com/cosi-project/runtime/api/v1alpha1"
	"github.com/cosi-project/runtime/pkg/resource"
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

// checkConfigSize is an interceptor that limits the size of configurations in responses, which the
// resource client would parse without limits. It checks every response, because a hostile machine can
// return a configuration whatever type was requested.
func checkConfigSize(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	if err := invoke(ctx, method, req, reply, cc, opts...); err != nil {
		return err
	}
	if slices.Contains(opts, grpc.CallOption(unparsed{})) {
		return nil
	}
	return checkResource(reply)
}

// checkStreamedConfigSize is like checkConfigSize for lists and watches.
func checkStreamedConfigSize(
	ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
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
		if _, err := configText(r.GetSpec().GetProtoSpec()); err != nil {
			return err
		}
	}
	return nil
}

// configText returns the YAML in an encoded resource spec, provided that it is safe to parse.
func configText(encoded []byte) ([]byte, error) {
	var spec configpb.MachineConfigSpec
	err := proto.Unmarshal(encoded, &spec)
	if err == nil {
		err = yamlbudget.Check(string(spec.GetYamlMarshalled()), talos.MaxConfigSize)
	}
	if err != nil {
		return nil, fmt.Errorf("read the machine's configuration: %w", err)
	}
	return spec.GetYamlMarshalled(), nil
}

func configMetadata() resource.Metadata {
	return resource.NewMetadata(configres.NamespaceName, configres.MachineConfigType, configres.ActiveID, resource.VersionUndefined)
}

// parsedConfig caches the fields that an observation takes from a configuration, with its hash.
type parsedConfig struct {
	hash [sha256.Size]byte
	Observation
}

// unparsed marks a call whose response bypasses the resource client, and so needs no checkConfigSize.
type unparsed struct{ grpc.EmptyCallOption }

// readConfig sets the fields of o that come from the machine's configuration. It reuses the last result
// if the configuration is unchanged, because parsing costs more than the rest of an observation.
func (c *Client) readConfig(ctx context.Context, o *Observation) error {
	resp, err := cosiv1alpha1.NewStateClient(c.conn).Get(ctx,
		&cosiv1alpha1.GetRequest{Namespace: configres.NamespaceName, Type: configres.MachineConfigType, Id: configres.ActiveID}, unparsed{})
	if err != nil {
		return err
	}
	encoded := resp.GetResource().GetSpec().GetProtoSpec()
	parsed := c.config.Load()
	hash := sha256.Sum256(encoded)
	if parsed == nil || parsed.hash != hash {
		parsed = &parsedConfig{hash: hash}
		if err := parseConfig(encoded, &parsed.Observation); err != nil {
			return err
		}
		c.config.Store(parsed)
	}
	o.ConfigDigest = parsed.ConfigDigest
	o.TalosCA = parsed.TalosCA
	o.Role = parsed.Role
	o.Schematic.Installer = parsed.Schematic.Installer
	o.vips = parsed.vips
	o.APIServerVersion = parsed.APIServerVersion
	o.KubernetesVersion = parsed.KubernetesVersion
	return nil
}

func parseConfig(encoded []byte, o *Observation) error {
	text, err := configText(encoded)
	if err != nil {
		return err
	}
	cfg, err := configloader.NewFromBytes(text)
	if err != nil {
		return fmt.Errorf("parse the machine's configuration: %w", err)
	}
	if o.ConfigDigest, err = digest(cfg); err != nil {
		return err
	}
	if cfg.Machine() == nil {
		return nil
	}
	if ca := cfg.Machine().Security().IssuingCA(); ca != nil {
		o.TalosCA = string(ca.Crt)
	}
	o.Role = cloudv1.RoleWorker
	o.Schematic.Installer = cfg.Machine().Install().Image()
	if t := cfg.Machine().Type(); t == machine.TypeControlPlane || t == machine.TypeInit {
		o.Role = cloudv1.RoleControlPlane
		o.APIServerVersion = talos.VersionOf(cfg.Cluster().APIServer().Image())
	}
	for _, vip := range talos.VirtualIPs(cfg) {
		o.vips = append(o.vips, vip.String())
	}
	o.KubernetesVersion = talos.VersionOf(cfg.Machine().Kubelet().Image())
	return nil
}
