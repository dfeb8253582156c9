package talos

import (
	"fmt"
	"net"
	"net/url"
	"regexp"
	"strconv"
	"strings"

	"github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/compatibility"
	"github.com/siderolabs/talos/pkg/machinery/config"
)

// The range of supported Talos version contracts.
var (
	oldestContract = config.TalosVersion1_2
	newestContract = config.TalosVersion1_13
)

var semanticVersion = regexp.MustCompile(
	`^(0|[1-9]\d{0,5})\.(0|[1-9]\d{0,5})\.(0|[1-9]\d{0,5})(-[0-9A-Za-z-]+(\.[0-9A-Za-z-]+)*)?(\+[0-9A-Za-z-]+(\.[0-9A-Za-z-]+)*)?$`)

// CheckVersions validates both versions and their compatibility. They must be semantic versions
// without a "v" prefix, such as "1.12.6" and "1.35.0".
func CheckVersions(talosVersion, kubernetesVersion string) error {
	if err := CheckTalosVersion(talosVersion); err != nil {
		return err
	}
	if err := checkSemantic("Kubernetes", kubernetesVersion); err != nil {
		return err
	}
	return CheckSupported(talosVersion, kubernetesVersion)
}

// CheckTalosVersion returns an error unless version is a supported semantic version without a "v"
// prefix.
func CheckTalosVersion(version string) error {
	if err := checkSemantic("Talos", version); err != nil {
		return err
	}
	_, err := parseContract(version)
	return err
}

// CheckKubernetesVersion returns an error unless version is a semantic version without a "v"
// prefix.
func CheckKubernetesVersion(version string) error { return checkSemantic("Kubernetes", version) }

func checkSemantic(product, version string) error {
	switch {
	case version == "":
		return fmt.Errorf("the %s version is missing: specify a semantic version such as %s", product, exampleVersion(product))
	case semanticVersion.MatchString(version):
		return nil
	case semanticVersion.MatchString(strings.TrimPrefix(version, "v")):
		return fmt.Errorf("%s version %q has a leading \"v\": write %q", product, version, strings.TrimPrefix(version, "v"))
	}
	return fmt.Errorf("%s version %q is not a semantic version such as %s", product, truncate(version, 64), exampleVersion(product))
}

func exampleVersion(product string) string {
	if product == "Talos" {
		return `"1.12.6"`
	}
	return `"1.35.0"`
}

// CheckSupported returns an error if the Talos version does not support the Kubernetes version.
func CheckSupported(talosVersion, kubernetesVersion string) error {
	t, err := compatibility.ParseTalosVersion(&machine.VersionInfo{Tag: talosVersion})
	if err != nil {
		return fmt.Errorf("parse Talos version %q: %w", talosVersion, err)
	}
	k, err := compatibility.ParseKubernetesVersion(kubernetesVersion)
	if err != nil {
		return fmt.Errorf("parse Kubernetes version %q: %w", kubernetesVersion, err)
	}
	if err := k.SupportedWith(t); err != nil {
		return fmt.Errorf("incompatible versions: Kubernetes %s does not run on Talos %s: %w", kubernetesVersion, talosVersion, err)
	}
	return nil
}

// parseContract returns the contract for a version such as "1.12.6" or "v1.12". An empty version
// selects the newest.
func parseContract(version string) (*config.VersionContract, error) {
	if version == "" {
		return newestContract, nil
	}
	contract, err := config.ParseContractFromVersion(version)
	if err != nil {
		return nil, fmt.Errorf("invalid Talos version %q: expected a version such as \"1.12.6\"", truncate(version, 64))
	}
	if contract.Greater(newestContract) || oldestContract.Greater(contract) {
		return nil, fmt.Errorf("unsupported Talos version %s: this build supports %d.%d to %d.%d", strings.TrimPrefix(version, "v"),
			oldestContract.Major, oldestContract.Minor, newestContract.Major, newestContract.Minor)
	}
	return contract, nil
}

// CheckEndpoint validates a control plane endpoint: an https URL without credentials, path, query
// or fragment.
func CheckEndpoint(endpoint string) error {
	bad := func(why string) error {
		return fmt.Errorf("control plane endpoint %q %s: expected a URL such as \"https://k8s.example.com:6443\"", truncate(endpoint, 128), why)
	}
	u, err := url.Parse(endpoint)
	switch {
	case err != nil:
		return bad("is not a URL")
	case u.Scheme != "https":
		return bad("is not an https URL")
	case u.User != nil:
		return fmt.Errorf("control plane endpoint must not contain credentials: expected a URL such as \"https://k8s.example.com:6443\"")
	case u.Hostname() == "":
		return bad("has no host")
	case !validHost(u.Hostname()):
		return bad("has an invalid host")
	case strings.TrimPrefix(u.Path, "/") != "" || u.RawQuery != "" || u.ForceQuery || u.Fragment != "":
		return bad("has a path, query or fragment")
	}
	if _, port, err := net.SplitHostPort(u.Host); err == nil {
		if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 {
			return bad("has a port that is not between 1 and 65535")
		}
	}
	return nil
}

var hostName = regexp.MustCompile(`^([a-zA-Z0-9]([a-zA-Z0-9-]{0,61}[a-zA-Z0-9])?)(\.[a-zA-Z0-9]([a-zA-Z0-9-]{0,61}[a-zA-Z0-9])?)*\.?$`)

func validHost(host string) bool {
	if net.ParseIP(host) != nil {
		return true
	}
	return len(host) <= 253 && hostName.MatchString(host)
}

func truncate(s string, n int) string {
	if len(s) <= n {
		return s
	}
	return strings.ToValidUTF8(s[:n], "") + "…"
}

// CheckContract returns an error unless version, such as "1.12.6", "v1.12.6" or "v1.12", is
// supported.
func CheckContract(version string) error {
	_, err := parseContract(version)
	return err
}

// UsesSecretbox reports whether a Talos version encrypts Kubernetes secrets with secretbox (1.3 and
// later) rather than AES-CBC.
func UsesSecretbox(version string) bool {
	contract, err := parseContract(version)
	return err == nil && contract.SecretboxEncryptionSupported()
}
