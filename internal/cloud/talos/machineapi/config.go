package machineapi

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"

	"github.com/cosi-project/runtime/pkg/resource"
	"github.com/cosi-project/runtime/pkg/safe"
	"github.com/siderolabs/talos/pkg/machinery/config/configloader"
	"github.com/siderolabs/talos/pkg/machinery/config/encoder"
	"github.com/siderolabs/talos/pkg/machinery/config/machine"
	configres "github.com/siderolabs/talos/pkg/machinery/resources/config"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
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
	o.Role = cloudv1.RoleWorker
	if t := cfg.Machine().Type(); t == machine.TypeControlPlane || t == machine.TypeInit {
		o.Role = cloudv1.RoleControlPlane
		o.APIServerVersion = talos.VersionOf(cfg.Cluster().APIServer().Image())
	}
	o.KubernetesVersion = talos.VersionOf(cfg.Machine().Kubelet().Image())
	return nil
}
