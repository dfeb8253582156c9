package pools

import (
	"cmp"
	"encoding/base64"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	maxMonitors = 9
	maxSelector = 1 << 10
	// The default ports of Ceph's two protocols.
	v2Port, v1Port = 3300, 6789
)

var (
	specPath = field.NewPath("spec")
	cephPath = specPath.Child("ceph")
)

// Sealer encrypts values with the server's root secret.
type Sealer interface {
	Seal(plain []byte, purpose string) []byte
	Unseal(sealed []byte, purpose string) ([]byte, error)
}

func sealPurpose(p *atlas.StoragePool) string { return "storagepool/" + p.Name }

// clientOf returns the settings of a pool with the driver ceph, whose stored key is encrypted.
func clientOf(p *atlas.StoragePool, sealer Sealer) (ceph.Client, error) {
	spec := p.Spec.Ceph
	key, err := base64.StdEncoding.DecodeString(spec.Key)
	if err == nil {
		key, err = sealer.Unseal(key, sealPurpose(p))
	}
	if err != nil {
		return ceph.Client{}, fmt.Errorf("decrypt the key of storage pool %s: %w", p.Name, err)
	}
	return ceph.Client{Monitors: monitorsOf(spec), Pool: spec.Pool, User: spec.User, Key: string(key)}, nil
}

// Reseal reseals the keys of the Ceph pools; see [secrets.Root.Rotate].
func Reseal(tx store.Tx, reseal secrets.Resealer) error {
	all, _, err := atlas.StoragePools.List(tx, store.Query{})
	if err != nil {
		return fmt.Errorf("list storage pools: %w", err)
	}
	for _, p := range all {
		if p.Spec.Ceph == nil {
			continue
		}
		spec := *p.Spec.Ceph
		if spec.Key, err = reseal.Base64(spec.Key, sealPurpose(p)); err != nil {
			return err
		}
		p.Spec.Ceph = &spec
		if err := atlas.StoragePools.Update(tx, p); err != nil {
			return fmt.Errorf("update storage pool %s: %w", p.Name, err)
		}
	}
	return nil
}

// monitorsOf returns the monitors as IP:PORT.
func monitorsOf(spec *atlasv1.CephPool) (monitors []string) {
	for _, monitor := range spec.Monitors {
		if ip, err := netip.ParseAddr(monitor); err == nil {
			monitor = netip.AddrPortFrom(ip, v2Port).String()
		}
		monitors = append(monitors, monitor)
	}
	return monitors
}

func setDefaults(c *change, sealer Sealer) error {
	spec, old := &c.New.Spec, cmp.Or(c.Old, &atlas.StoragePool{})
	spec.Driver = cmp.Or(spec.Driver, old.Spec.Driver, atlasv1.DriverLocal)
	if spec.Ceph == nil {
		return nil
	}
	spec.Ceph = new(*spec.Ceph) // the request has the same pointer
	key := strings.TrimSpace(spec.Ceph.Key)
	spec.Ceph.Key = base64.StdEncoding.EncodeToString(sealer.Seal([]byte(key), sealPurpose(c.New)))
	if old.Spec.Ceph != nil {
		// Encryption is randomized, so keep the stored form of a key that has not changed.
		stored, err := clientOf(old, sealer)
		if key == "" || (err == nil && key == stored.Key) {
			spec.Ceph.Key = old.Spec.Ceph.Key
		}
	}
	if !resource.EqualJSON(spec.Ceph, old.Spec.Ceph) {
		condition{reason: reasonConnecting, message: "connecting to the Ceph cluster"}.apply(&c.New.Status.Readiness)
	}
	return nil
}

func validate(c *change) (field.ErrorList, error) {
	spec, driverPath := c.New.Spec, specPath.Child("driver")
	errs := validateSelector(c.New)
	switch drivers := []string{atlasv1.DriverLocal, atlasv1.DriverCeph}; {
	case !slices.Contains(drivers, spec.Driver):
		return append(errs, field.NotSupported(driverPath, resource.Truncate(spec.Driver), drivers)), nil
	case c.Old != nil && spec.Driver != c.Old.Spec.Driver:
		return append(errs, field.Forbidden(driverPath, "cannot be changed; create another pool instead")), nil
	case spec.Driver == atlasv1.DriverLocal && spec.Ceph != nil:
		return append(errs, field.Forbidden(cephPath, "requires spec.driver to be ceph")), nil
	case spec.Driver == atlasv1.DriverLocal:
		return errs, nil
	case c.New.Name == atlasv1.DefaultStoragePool:
		return append(errs, field.Forbidden(driverPath, "the built-in pool has the driver local")), nil
	case spec.Ceph == nil:
		return append(errs, field.Required(cephPath, "the driver ceph needs monitors, pool, user and key")), nil
	}
	duplicate, err := validateDistinct(c.Tx, c.New)
	return slices.Concat(errs, validateMonitors(spec.Ceph), validateCeph(c), duplicate), err
}

func validateSelector(p *atlas.StoragePool) field.ErrorList {
	selector, path := p.Spec.HostSelector, specPath.Child("hostSelector")
	if len(selector) > maxSelector {
		return field.ErrorList{field.TooLong(path, "", maxSelector)}
	}
	if _, err := labels.Parse(selector); err != nil {
		return field.ErrorList{field.Invalid(path, resource.Truncate(selector), err.Error())}
	}
	if p.Name == atlasv1.DefaultStoragePool && selector != "" {
		return field.ErrorList{field.Forbidden(path, "the built-in pool has all hosts; create another pool instead")}
	}
	return nil
}

func validateMonitors(spec *atlasv1.CephPool) (errs field.ErrorList) {
	path := cephPath.Child("monitors")
	if len(spec.Monitors) == 0 {
		return field.ErrorList{field.Required(path, `list the addresses that "ceph mon dump" shows`)}
	}
	if len(spec.Monitors) > maxMonitors {
		return field.ErrorList{field.TooMany(path, len(spec.Monitors), maxMonitors)}
	}
	monitors := monitorsOf(spec)
	for i, monitor := range monitors {
		switch given := resource.Truncate(spec.Monitors[i]); {
		case !ceph.ValidMonitor(monitor):
			errs = append(errs, field.Invalid(path.Index(i), given, "must be an IP address with an optional port, such as 192.0.2.1:3300"))
		case netip.MustParseAddrPort(monitor).Port() == v1Port:
			errs = append(errs, field.Invalid(path.Index(i), given, "6789 is the port of Ceph's v1 protocol; use that of v2, which is 3300 by default"))
		case slices.Contains(monitors[:i], monitor):
			errs = append(errs, field.Duplicate(path.Index(i), given))
		}
	}
	return errs
}

func validateCeph(c *change) (errs field.ErrorList) {
	const nameRule = "must consist of 1 to 200 letters, digits, dots, hyphens or underscores, and not start with a dot or a hyphen"
	spec := c.New.Spec.Ceph
	switch path := cephPath.Child("pool"); {
	case !ceph.ValidName(spec.Pool):
		errs = append(errs, field.Invalid(path, resource.Truncate(spec.Pool), nameRule))
	case c.Old != nil && spec.Pool != c.Old.Spec.Ceph.Pool:
		errs = append(errs, field.Forbidden(path, "cannot be changed; create another pool instead"))
	}
	// The user's value is omitted in case it was swapped with the key.
	switch path := cephPath.Child("user"); {
	case !ceph.ValidName(spec.User):
		errs = append(errs, field.Invalid(path, field.OmitValueType{}, nameRule))
	case strings.HasPrefix(spec.User, "client."):
		errs = append(errs, field.Invalid(path, spec.User, `must not have the prefix "client."`))
	}
	switch path, key := cephPath.Child("key"), strings.TrimSpace(c.Input.Spec.Ceph.Key); {
	case key == "" && c.Old == nil:
		errs = append(errs, field.Required(path, `use the output of "ceph auth get-key client.USER"`))
	case key != "" && !ceph.ValidKey(key):
		errs = append(errs, field.Invalid(path, field.OmitValueType{}, `must be the output of "ceph auth get-key client.USER"`))
	}
	return errs
}

// validateDistinct refuses an evident duplicate. The probe finds one that names other monitors.
func validateDistinct(r store.Reader, p *atlas.StoragePool) (field.ErrorList, error) {
	monitors := monitorsOf(p.Spec.Ceph)
	other, err := findDuplicate(r, p, func(other *atlas.StoragePool) bool {
		return slices.ContainsFunc(monitorsOf(other.Spec.Ceph), func(m string) bool { return slices.Contains(monitors, m) })
	})
	if other == "" {
		return nil, err
	}
	return field.ErrorList{field.Invalid(cephPath.Child("pool"), p.Spec.Ceph.Pool, "storage pool "+other+" already uses this pool of the same cluster")}, nil
}

// findDuplicate returns the name of another storage pool for the RADOS pool of p, or "". A volume would have the
// same namespace in both, so moving it between them would erase it.
func findDuplicate(r store.Reader, p *atlas.StoragePool, sameCluster func(*atlas.StoragePool) bool) (string, error) {
	all, err := listShared(r)
	for _, other := range all {
		if other.Name != p.Name && other.Spec.Ceph.Pool == p.Spec.Ceph.Pool && sameCluster(other) {
			return other.Name, nil
		}
	}
	return "", err
}

// listShared returns the pools with the driver ceph.
func listShared(r store.Reader) ([]*atlas.StoragePool, error) {
	all, _, err := atlas.StoragePools.List(r, store.Query{})
	if err != nil {
		return nil, fmt.Errorf("list storage pools: %w", err)
	}
	return slices.DeleteFunc(all, func(p *atlas.StoragePool) bool { return p.Spec.Ceph == nil }), nil
}
