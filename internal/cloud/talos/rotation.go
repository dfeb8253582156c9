package talos

import (
	"bytes"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	stdx509 "crypto/x509"
	"encoding/hex"
	"encoding/pem"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/siderolabs/crypto/x509"
	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/generate/secrets"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// The names of the CAs that a rotation replaces gradually.
const (
	SecretTalosCA      = "Talos CA"
	SecretKubernetesCA = "Kubernetes CA"
)

// ErrForeignSecret means that a machine has a secret that the server has never had.
var ErrForeignSecret = errors.New("unknown credentials")

// fingerprint identifies the value of a secret without revealing it. The digest is empty if there is no value.
type fingerprint struct{ name, digest string }

// fingerprints returns, in a fixed order, those of the secrets that a rotation can change.
func fingerprints(b *secrets.Bundle) []fingerprint {
	of := func(name string, value []byte) fingerprint {
		if len(value) == 0 {
			return fingerprint{name: name}
		}
		sum := sha256.Sum256(value)
		return fingerprint{name, hex.EncodeToString(sum[:8])}
	}
	ofCA := func(name string, ca *x509.PEMEncodedCertificateAndKey) fingerprint {
		if ca == nil {
			return fingerprint{name: name}
		}
		return of(name, ca.Crt)
	}
	var serviceAccountKey []byte
	if key := b.Certs.K8sServiceAccount; key != nil {
		serviceAccountKey = key.Key
	}
	return []fingerprint{
		ofCA(SecretTalosCA, b.Certs.OS), ofCA(SecretKubernetesCA, b.Certs.K8s),
		ofCA("aggregator CA", b.Certs.K8sAggregator), ofCA("etcd CA", b.Certs.Etcd), of("service account key", serviceAccountKey),
		of("trustd token", []byte(b.TrustdInfo.Token)), of("bootstrap token", []byte(b.Secrets.BootstrapToken)),
	}
}

func bundleOf(cfg config.Provider) *secrets.Bundle {
	return secrets.NewBundleFromConfig(secrets.NewClock(), cfg)
}

// replaced returns the secrets of from that have another value in to.
func replaced(from, to *secrets.Bundle) (list []fingerprint) {
	next := fingerprints(to)
	for i, f := range fingerprints(from) {
		if f.digest != "" && next[i].digest != "" && f != next[i] {
			list = append(list, f)
		}
	}
	return list
}

// Digest changes whenever a rotation replaces any of s.
func (s *Secrets) Digest() string {
	sum := sha256.Sum256(fmt.Append(nil, fingerprints(s.bundle)))
	return hex.EncodeToString(sum[:8])
}

// Retired returns the digests of those of s that next replaces; see [cloudv1.Rotation.Retired].
func (s *Secrets) Retired(next *Secrets) (digests []string) {
	for _, f := range replaced(s.bundle, next.bundle) {
		digests = append(digests, f.digest)
	}
	return digests
}

// Foreign names the secrets in cfg that are neither those of s nor among the retired ones.
func (s *Secrets) Foreign(cfg config.Provider, retired []string) []string {
	return foreign(cfg, s.bundle, retired)
}

func foreign(cfg config.Provider, own *secrets.Bundle, retired []string) (names []string) {
	if cfg.Machine() == nil {
		return nil
	}
	for _, f := range replaced(bundleOf(cfg), own) {
		if !slices.Contains(retired, f.digest) {
			names = append(names, f.name)
		}
	}
	return names
}

// AlsoAccepted names the CAs of s that cfg accepts besides its issuing ones.
func (s *Secrets) AlsoAccepted(cfg config.Provider) (names []string) {
	if cfg.Machine() == nil {
		return nil
	}
	accepts := func(list []*x509.PEMEncodedCertificate, ca []byte) bool {
		return slices.ContainsFunc(list, func(c *x509.PEMEncodedCertificate) bool { return bytes.Contains(c.Crt, bytes.TrimSpace(ca)) })
	}
	if accepts(cfg.Machine().Security().AcceptedCAs(), s.TalosCA()) {
		names = append(names, SecretTalosCA)
	}
	if accepts(cfg.Cluster().AcceptedCAs(), s.KubernetesCA()) {
		names = append(names, SecretKubernetesCA)
	}
	return names
}

// Pinned names those of s that a rotation cannot replace in the YAML configuration in text: it has
// another value for them, or would go on accepting them.
func (s *Secrets) Pinned(text []byte) ([]string, error) {
	cfg, err := load(text)
	if err != nil {
		return nil, err
	}
	return slices.Concat(s.Foreign(cfg, nil), s.AlsoAccepted(cfg)), nil
}

// CheckSecrets returns ErrForeignSecret if the YAML configuration in text would replace a secret of
// the machine that is not among the retired ones.
func (r Running) CheckSecrets(text []byte, retired []string) error {
	next, err := load(text)
	if err != nil || next.Machine() == nil {
		return err
	}
	if names := foreign(r.Config, bundleOf(next), retired); len(names) > 0 {
		return fmt.Errorf("%w: the machine's %s would be overwritten", ErrForeignSecret, strings.Join(names, ", "))
	}
	return nil
}

// IsCurrent reports whether s are the secrets of a tenant with the given rotation, which may be nil.
func (s *Secrets) IsCurrent(r *cloudv1.Rotation) bool {
	return r == nil || r.SecretsDigest == "" || r.SecretsDigest == s.Digest()
}

// During returns secrets whose clients also trust the CAs that machines accept during r, which may be
// nil. It returns s itself if that changes nothing.
func (s *Secrets) During(r *cloudv1.Rotation) *Secrets {
	next := Secrets{bundle: s.bundle}
	if r != nil {
		next.acceptedTalosCA = r.AcceptedTalosCA
		next.acceptedKubernetesCA = r.AcceptedKubernetesCA
	}
	if r.Active() && !r.Cancelable() {
		next.workerGraceSince = r.RequestedAt.UTC()
		if deadline := r.WorkerDeadline; deadline != nil && !deadline.After(r.RequestedAt) {
			next.workerGraceSince = deadline.Add(-time.Second).UTC()
		}
	}
	if next == *s {
		return s
	}
	return &next
}

// WorkerGraceSince returns the start of the rotation that was passed to [Secrets.During], or the zero time
// unless that is active and has changed credentials. Clients must accept a worker's certificate that has
// expired since then: the rotation may keep the worker from renewing it until it is told to reboot.
// If an adoption has found certificates that had already expired, the time precedes the first of those.
func (s *Secrets) WorkerGraceSince() time.Time { return s.workerGraceSince }

// edit returns secrets that consist of a modified copy of the bundle of s.
func (s *Secrets) edit(change func(*secrets.Bundle)) *Secrets {
	b := *s.bundle
	b.Certs = new(*b.Certs)
	b.Secrets = new(*b.Secrets)
	b.TrustdInfo = new(*b.TrustdInfo)
	change(&b)
	return &Secrets{bundle: &b}
}

// Rotated returns a copy of s with new values for those secrets in scope that machines can change
// without a reboot.
//
// The bootstrap token keeps its public ID. The new token therefore replaces the old one in Kubernetes,
// and earlier etcd snapshots are still recognized as the cluster's.
func (s *Secrets) Rotated(scope cloudv1.RotationRequest) (*Secrets, error) {
	version := ellipticVersion
	if block, _ := pem.Decode(s.bundle.Certs.K8sServiceAccount.Key); scope.Kubernetes && block != nil && block.Type == x509.PEMTypeRSAPrivate {
		version = DefaultTalosVersion
	}
	generated, err := NewSecrets(version)
	if err != nil {
		return nil, err
	}
	fresh := generated.bundle
	return s.edit(func(b *secrets.Bundle) {
		if scope.Talos {
			b.Certs.OS = fresh.Certs.OS
		}
		if scope.Kubernetes {
			b.Certs.K8s = fresh.Certs.K8s
			b.Certs.K8sAggregator = fresh.Certs.K8sAggregator
			b.Certs.K8sServiceAccount = fresh.Certs.K8sServiceAccount
			id, _ := s.BootstrapToken()
			_, secret := generated.BootstrapToken()
			b.Secrets.BootstrapToken = id + "." + secret
		}
	}), nil
}

// WithTalosCAOf returns a copy of s with the Talos CA of other.
func (s *Secrets) WithTalosCAOf(other *Secrets) *Secrets {
	return s.edit(func(b *secrets.Bundle) { b.Certs.OS = other.bundle.Certs.OS })
}

// ellipticVersion is the last Talos version whose service account key is not an RSA key.
const ellipticVersion = "v1.6"

// RotatedAtBoot returns a copy of s with the changes that need a reboot: a new trustd token, and a new
// certificate for the etcd CA. Talos cannot trust two etcd CAs, so that CA keeps its key and its name.
func (s *Secrets) RotatedAtBoot() (*Secrets, error) {
	generated, err := NewSecrets(ellipticVersion)
	if err != nil {
		return nil, err
	}
	etcd, err := renewCA(s.bundle.Certs.Etcd, generated.bundle.Certs.Etcd)
	if err != nil {
		return nil, fmt.Errorf("renew the etcd CA: %w", err)
	}
	return s.edit(func(b *secrets.Bundle) {
		b.TrustdInfo.Token = generated.bundle.TrustdInfo.Token
		b.Certs.Etcd = etcd
	}), nil
}

// renewCA returns ca with the serial number and the expiry of model.
func renewCA(ca, model *x509.PEMEncodedCertificateAndKey) (*x509.PEMEncodedCertificateAndKey, error) {
	old, err := x509.NewCertificateAuthorityFromCertificateAndKey(ca)
	if err != nil {
		return nil, err
	}
	dates, err := model.GetCert()
	if err != nil {
		return nil, err
	}
	key, ok := old.Key.(crypto.Signer)
	if !ok {
		return nil, fmt.Errorf("unsupported key type %T", old.Key)
	}
	template := *old.Crt
	template.SerialNumber = dates.SerialNumber
	template.NotAfter = dates.NotAfter
	der, err := stdx509.CreateCertificate(rand.Reader, &template, &template, key.Public(), key)
	if err != nil {
		return nil, err
	}
	return &x509.PEMEncodedCertificateAndKey{Crt: pem.EncodeToMemory(&pem.Block{Type: x509.PEMTypeCertificate, Bytes: der}), Key: ca.Key}, nil
}

// Adopted returns a copy of s in which the secrets that a rotation can change are those in the
// configuration of a control-plane machine.
func (s *Secrets) Adopted(cfg config.Provider) (*Secrets, error) {
	running := bundleOf(cfg)
	return FromBundle(s.edit(func(b *secrets.Bundle) {
		b.Certs = running.Certs
		b.TrustdInfo = running.TrustdInfo
		b.Secrets.BootstrapToken = running.Secrets.BootstrapToken
	}).bundle)
}

// BootstrapToken returns the two parts of the token with which kubelets obtain their first certificate.
func (s *Secrets) BootstrapToken() (id, secret string) {
	id, secret, _ = strings.Cut(s.bundle.Secrets.BootstrapToken, ".")
	return id, secret
}

// TrustdToken returns the token with which workers obtain the certificate of their Talos API.
func (s *Secrets) TrustdToken() string { return s.bundle.TrustdInfo.Token }

// WithTrustdToken returns cfg as YAML with another trustd token, or nil if it already has that token.
func WithTrustdToken(cfg config.Provider, token string) ([]byte, error) {
	if cfg.Machine() == nil || cfg.Machine().Security().Token() == token {
		return nil, nil
	}
	text, err := cfg.Bytes()
	if err != nil {
		return nil, fmt.Errorf("encode the machine configuration: %w", err)
	}
	return Patch(text, []string{patchOf(object{"machine": object{"token": token}})})
}

// rotationPatches returns the patches that make a machine accept the second CAs of r, which may be nil.
//
// A kubelet replaces its certificate only once its own machine stops accepting the issuer. Workers
// therefore drop the old Kubernetes CA while the API servers still accept it.
func rotationPatches(r *cloudv1.Rotation, role cloudv1.Role) (patches []string) {
	if r == nil {
		return nil
	}
	accept := func(section, ca string) {
		if ca != "" {
			patches = append(patches, patchOf(object{section: object{"acceptedCAs": []object{{"crt": []byte(ca)}}}}))
		}
	}
	accept("machine", r.AcceptedTalosCA)
	if role == cloudv1.RoleControlPlane || r.Phase != cloudv1.RotationRenewing {
		accept("cluster", r.AcceptedKubernetesCA)
	}
	return patches
}
