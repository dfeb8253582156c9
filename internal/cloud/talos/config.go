package talos

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/configloader"
	"github.com/siderolabs/talos/pkg/machinery/config/encoder"
	"github.com/siderolabs/talos/pkg/machinery/config/generate"
	"github.com/siderolabs/talos/pkg/machinery/config/generate/secrets"
	"github.com/siderolabs/talos/pkg/machinery/config/machine"
	"github.com/siderolabs/talos/pkg/machinery/config/validation"
	"github.com/siderolabs/talos/pkg/machinery/constants"
	"github.com/siderolabs/talos/pkg/machinery/gendata"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/yamlbudget"
)

// DefaultKubernetesVersion is used when no version is specified.
const DefaultKubernetesVersion = constants.DefaultKubernetesVersion

// DefaultTalosVersion is the newest supported Talos version contract.
const DefaultTalosVersion = "v1.13"

const (
	// defaultInstallDisk applies unless a patch sets a disk or a disk selector.
	defaultInstallDisk = "/dev/sda"
	// placeholderEndpoint replaces an endpoint that is not known yet.
	placeholderEndpoint = "https://control-plane.invalid:6443"
)

// ConfigInput holds the inputs of a machine configuration, except for the secrets.
type ConfigInput struct {
	Cluster string
	// Endpoint is the https URL of the control plane. Only [Generate] requires it.
	Endpoint string
	Role     cloudv1.Role
	// TalosVersion selects the feature set, as "1.12.6" or "v1.12". It defaults to
	// DefaultTalosVersion.
	TalosVersion string
	// Contract, such as "1.11", selects the feature set instead, if it is set.
	Contract string
	// KubernetesVersion has no "v" prefix. It defaults to DefaultKubernetesVersion.
	KubernetesVersion string
	// Patches are applied in order (see CheckPatch).
	Patches []string
	// Docs and Examples add comments to the generated text.
	Docs, Examples bool
	// KernelArgs are the tenant's kernel arguments, if the installer has them. They take effect only
	// through the patches that [InputOf] and [ConfigInput.MachinePatches] derive from them.
	KernelArgs []string
}

// CheckConfig generates a configuration with placeholder secrets and runs Talos validation on it.
// An invalid patch is reported as a [*PatchError].
func CheckConfig(in ConfigInput) error {
	cfg, err := preview(in, nil)
	if err != nil {
		return err
	}
	if err := checkKinds(cfg, in.TalosVersion); err != nil {
		return err
	}
	return validate(asValidatedBy(in.TalosVersion, cfg), metalMode{}, maxPatchSize)
}

// Generate returns a machine configuration as YAML, including secrets. The output is deterministic.
// An invalid patch is reported as a [*PatchError].
func Generate(in ConfigInput, s *Secrets) ([]byte, error) {
	cfg, err := build(in, s.bundle, MaxConfigSize)
	if err != nil {
		return nil, err
	}
	if err := validate(asValidatedBy(in.TalosVersion, cfg), cloudMode{}, MaxConfigSize); err != nil {
		return nil, err
	}
	comments := encoder.CommentsDisabled
	if in.Docs {
		comments |= encoder.CommentsDocs
	}
	if in.Examples {
		comments |= encoder.CommentsExamples
	}
	return cfg.EncodeBytes(encoder.WithComments(comments))
}

// Patch applies patches in order to a YAML machine configuration. Without patches, it returns text
// unchanged. An invalid patch is reported as a [*PatchError].
func Patch(text []byte, patches []string) ([]byte, error) {
	if len(patches) == 0 {
		return text, nil
	}
	cfg, err := load(text)
	if err != nil {
		return nil, err
	}
	if cfg, err = applyAll(cfg, patches, MaxConfigSize); err != nil {
		return nil, err
	}
	return cfg.EncodeBytes(encoder.WithComments(encoder.CommentsDisabled))
}

func load(text []byte) (cfg config.Provider, err error) {
	defer recoverPanic(&err)
	if err = yamlbudget.Check(string(text), MaxConfigSize); err == nil {
		cfg, err = configloader.NewFromBytes(text)
	}
	if err != nil {
		return nil, fmt.Errorf("parse machine configuration: %w", sanitizeError(err))
	}
	return cfg, nil
}

// applyAll parses all patches before applying any, so that syntax errors are reported first. The
// patches share a budget of limit bytes.
func applyAll(cfg config.Provider, texts []string, limit int) (config.Provider, error) {
	budget := yamlbudget.New(limit)
	work := &jsonWork{limit: limit}
	patches := make([]*patch, len(texts))
	for i, text := range texts {
		p, err := parsePatch(text, budget)
		if err != nil {
			return nil, &PatchError{Index: i, Err: err}
		}
		patches[i] = p
	}
	for i, p := range patches {
		patched, err := p.apply(cfg, work)
		if err != nil {
			return nil, &PatchError{Index: i, Err: redactError(cfg, err)}
		}
		cfg = patched
	}
	return cfg, nil
}

// preview builds a configuration for validation or display, using placeholders for a missing
// endpoint and nil secrets.
func preview(in ConfigInput, s *Secrets) (config.Provider, error) {
	if in.Endpoint == "" {
		in.Endpoint = placeholderEndpoint
	}
	if s != nil {
		return build(in, s.bundle, maxPatchSize)
	}
	bundle, err := placeholderSecrets()
	if err != nil {
		return nil, err
	}
	return build(in, bundle, maxPatchSize)
}

func build(in ConfigInput, bundle *secrets.Bundle, limit int) (config.Provider, error) {
	if in.Cluster == "" {
		return nil, errors.New("the cluster has no name")
	}
	if err := CheckEndpoint(in.Endpoint); err != nil {
		return nil, err
	}
	contract, err := parseContract(cmp.Or(in.Contract, in.TalosVersion))
	if err != nil {
		return nil, err
	}
	if in.KubernetesVersion == "" {
		in.KubernetesVersion = DefaultKubernetesVersion
	}
	if err := CheckKubernetesVersion(in.KubernetesVersion); err != nil {
		return nil, err
	}
	machineType, err := machineType(in.Role)
	if err != nil {
		return nil, err
	}
	input, err := generate.NewInput(in.Cluster, in.Endpoint, in.KubernetesVersion,
		generate.WithVersionContract(contract), generate.WithSecretsBundle(bundle),
		generate.WithInstallDisk(defaultInstallDisk), generate.WithInstallImage(installImage(in.TalosVersion)))
	if err != nil {
		return nil, sanitizeError(err)
	}
	cfg, err := input.Config(machineType)
	if err != nil {
		return nil, sanitizeError(err)
	}
	return applyAll(cfg, in.Patches, limit)
}

func machineType(role cloudv1.Role) (machine.Type, error) {
	switch role {
	case cloudv1.RoleControlPlane:
		return machine.TypeControlPlane, nil
	case cloudv1.RoleWorker:
		return machine.TypeWorker, nil
	}
	return machine.TypeUnknown, fmt.Errorf("machine role %q is neither %q nor %q", role, cloudv1.RoleControlPlane, cloudv1.RoleWorker)
}

// installImage returns the installer for a full version, or else for the version of the Talos
// library.
func installImage(talosVersion string) string {
	tag := gendata.VersionTag
	if v := strings.TrimPrefix(talosVersion, "v"); semanticVersion.MatchString(v) {
		tag = "v" + v
	}
	return "ghcr.io/siderolabs/installer:" + tag
}

func validate(cfg config.Provider, mode validation.RuntimeMode, limit int) (err error) {
	defer recoverPanic(&err)
	if err := checkQuoting(cfg, limit); err != nil {
		return redactError(cfg, err)
	}
	if _, err := cfg.Validate(mode, validation.WithLocal()); err != nil {
		return fmt.Errorf("rejected by Talos validation: %w", redactError(cfg, sanitizeError(err)))
	}
	return nil
}

// metalMode validates for machines that install Talos to a disk, the stricter case.
type metalMode struct{}

func (metalMode) String() string        { return "metal" }
func (metalMode) RequiresInstall() bool { return true }
func (metalMode) InContainer() bool     { return false }

// cloudMode validates for machines that boot a preinstalled image.
type cloudMode struct{}

func (cloudMode) String() string        { return "cloud" }
func (cloudMode) RequiresInstall() bool { return false }
func (cloudMode) InContainer() bool     { return false }

// placeholderSecrets is generated once, because validation does not depend on the values. The 1.6
// contract avoids generating a 4096-bit RSA key.
var placeholderSecrets = sync.OnceValues(func() (*secrets.Bundle, error) {
	bundle, err := secrets.NewBundle(secrets.NewFixedClock(time.Now()), config.TalosVersion1_6)
	if err != nil {
		return nil, fmt.Errorf("generate placeholder secrets: %w", err)
	}
	bundle.Secrets.AESCBCEncryptionSecret = bundle.Secrets.SecretboxEncryptionSecret
	return bundle, nil
})
