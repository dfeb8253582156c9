package hosts

import (
	"encoding/base64"
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// validateRegistration is at least as strict as metald is about its peers, because one invalid peer
// would fail the sync of every other host.
func validateRegistration(r atlasv1.Registration, mesh netip.Prefix) (errs field.ErrorList) {
	invalid := func(name string, value any, message string) {
		errs = append(errs, field.Invalid(field.NewPath("registration", name), resource.Truncate(fmt.Sprint(value)), message))
	}
	switch a := r.Address; {
	case !isUnicast(a) || a.Is4In6() || a.Zone() != "":
		invalid("address", a, "must be a unicast IP address without a zone")
	case mesh.Contains(a):
		invalid("address", a, fmt.Sprintf("is in the mesh prefix %s; change the server's --mesh-prefix", mesh))
	}
	portFields := []string{"apiPort", "coordinationPort", "meshPort"}
	for i, port := range []int{r.APIPort, r.CoordinationPort, r.MeshPort} {
		for _, message := range validation.IsValidPortNum(port) {
			invalid(portFields[i], port, message)
		}
	}
	if r.CoordinationPort == r.APIPort {
		invalid("coordinationPort", r.CoordinationPort, "must differ from apiPort")
	}
	// Only the canonical encoding is accepted, so that equal keys have equal text.
	key, _ := base64.StdEncoding.DecodeString(r.MeshPublicKey)
	if len(key) != 32 || slices.Max(key) == 0 || base64.StdEncoding.EncodeToString(key) != r.MeshPublicKey {
		invalid("meshPublicKey", r.MeshPublicKey, "must be a WireGuard public key: 32 bytes in base64")
	}
	if r.Architecture != "amd64" && r.Architecture != "arm64" {
		invalid("architecture", r.Architecture, "must be amd64 or arm64")
	}
	if !isServerURL(r.ServerURL) {
		errs = append(errs, field.Invalid(field.NewPath("registration", "serverURL"), field.OmitValueType{},
			"must be an http or https URL without credentials, query or fragment"))
	}
	return errs
}

func isUnicast(a netip.Addr) bool { return a.IsValid() && !a.IsUnspecified() && !a.IsMulticast() }

func isServerURL(raw string) bool {
	u, err := url.Parse(raw)
	if err != nil {
		return false
	}
	isHTTP := u.Scheme == "http" || u.Scheme == "https"
	hasExtras := u.User != nil || u.RawQuery != "" || u.Fragment != ""
	return isHTTP && u.Hostname() != "" && !hasExtras
}

// claimIndex holds the claims of all hosts. See [claimsOf].
const claimIndex = "host"

// claimsOf describes the parts of a registration that no two hosts may share. The strings are stored
// as claims, so their wording must not change.
func claimsOf(r atlasv1.Registration) []string {
	at := func(port int) string { return netip.AddrPortFrom(r.Address, uint16(port)).String() }
	return []string{meshKeyClaim(r.MeshPublicKey), "TCP address " + at(r.APIPort), "TCP address " + at(r.CoordinationPort), "UDP address " + at(r.MeshPort)}
}

func meshKeyClaim(key string) string { return "mesh key " + key }

func claim(tx store.Tx, r atlasv1.Registration, host string) error {
	for _, value := range claimsOf(r) {
		err := tx.Claim(claimIndex, value, host)
		if errors.Is(err, store.ErrClaimed) {
			var owner string
			owner, err = tx.Claimed(claimIndex, value)
			if err == nil {
				err = rest.Conflict("%s belongs to host %q; delete that host if this one replaces it", value, owner)
			}
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func release(tx store.Tx, r atlasv1.Registration) error {
	for _, value := range claimsOf(r) {
		if err := tx.Release(claimIndex, value); err != nil {
			return err
		}
	}
	return nil
}
