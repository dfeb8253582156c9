package hosts

import (
	"context"
	"fmt"
	"net/http"
	"net/netip"
	"time"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/ratelimit"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	maxJoinBody = 16 << 10
	// The rate limit for each client. It applies only to requests that fail, because a host shares its
	// address with its guests.
	attemptBurst, attemptInterval = 30, 2 * time.Second
	// minRenewal is the least time by which a renewal extends a certificate. Hosts ask every minute.
	// It is long, because a peer whose clock is behind refuses a new certificate at first.
	minRenewal = pki.CertificateValidity / 3
)

type routes struct {
	store    store.Store
	ca       *CA
	mesh     netip.Prefix
	attempts *ratelimit.Keyed[netip.Prefix]
}

type (
	joinInput  struct{ Body atlasv1.JoinRequest }
	renewInput struct{ Body atlasv1.RenewRequest }
	issued     = resource.Response[atlasv1.Certificates]
)

// Register adds the routes that create a host token, join a host and renew its certificate. mesh is
// the prefix of the VMs' mesh addresses.
func Register(api *rest.API, s store.Store, ca *CA, mesh netip.Prefix) {
	r := &routes{store: s, ca: ca, mesh: mesh, attempts: ratelimit.New[netip.Prefix](attemptBurst, attemptInterval, time.Now)}
	rest.Register(api, rest.Operation{
		Method: http.MethodPost, Path: tokensPath, ID: "create-host-token", Access: rest.Admin, Status: http.StatusCreated,
		Summary: "Create host token", Tags: []string{"Host tokens"},
		Description: "The response contains the secret, which cannot be retrieved again.",
	}, r.createToken)
	rest.Register(api, rest.Operation{
		Method: http.MethodPost, Path: atlasv1.JoinPath, ID: "join-host", Access: rest.Public, MaxBody: maxJoinBody,
		Summary: "Join a host", Tags: []string{"Hosts"},
		Description: "Repeating the request is safe. With a new token and the same key, it changes the host's registration.",
	}, func(ctx context.Context, in *joinInput) (*issued, error) {
		return r.issue(ctx, in.Body.CSR, func(csr *pki.CSR) (*atlas.Host, error) { return r.join(ctx, csr, &in.Body) })
	})
	rest.Register(api, rest.Operation{
		Method: http.MethodPost, Path: atlasv1.RenewPath, ID: "renew-host-certificate", Access: rest.Public, MaxBody: maxJoinBody,
		Summary: "Renew a host's certificate", Tags: []string{"Hosts"},
		Description: "The request must be signed by the key that the host joined with. The old certificate may have expired.",
	}, func(ctx context.Context, in *renewInput) (*issued, error) {
		return r.issue(ctx, in.Body.CSR, func(csr *pki.CSR) (*atlas.Host, error) {
			if err := r.recognize(ctx, csr, &in.Body); err != nil {
				return nil, err
			}
			host, err := r.renew(ctx, csr)
			if err != nil {
				return nil, err
			}
			return host, r.ca.noteSuccessor(ctx, in.Body.Endorsement)
		})
	})
}

// issue parses a certificate request, passes it to admit, and signs it with the address and expiry of
// the host that admit returns. A client whose requests keep failing gets 429 instead of their errors.
func (r *routes) issue(ctx context.Context, request string, admit func(*pki.CSR) (*atlas.Host, error)) (*issued, error) {
	var host *atlas.Host
	csr, err := parseRequest(request)
	if err == nil {
		host, err = admit(csr)
	}
	if err != nil {
		if wait := r.attempts.Take(ratelimit.ClientPrefix(rest.ClientAddr(rest.Request(ctx)))); wait > 0 {
			return nil, rest.TooMany(wait, "too many failed attempts from this address; try again later")
		}
		return nil, err
	}
	rest.MarkAudited(ctx) // otherwise each replay would write an audit entry
	// A join after the last phase of a rotation must not get the CA that the cache still has.
	a, err := r.ca.refresh(ctx)
	if err != nil {
		return nil, err
	}
	subject := pki.Subject{Name: host.Name, Role: pki.Node, Hosts: []string{host.Status.Registration.Address.String()}}
	issuedAt := host.Status.Certificate.ExpiresAt.Add(-pki.CertificateValidity)
	certificate, err := a.signer.Sign(csr.PublicKey, subject, issuedAt)
	if err != nil {
		return nil, fmt.Errorf("sign the certificate of host %s: %w", host.Name, err)
	}
	return &issued{Body: atlasv1.Certificates{Certificate: string(certificate), CA: string(a.bundle.PEM()), Endorsements: a.Endorsements}}, nil
}

func parseRequest(request string) (*pki.CSR, error) {
	csr, err := pki.ParseCSR([]byte(request))
	if err != nil {
		return nil, resource.Invalid(field.Invalid(field.NewPath("csr"), field.OmitValueType{}, resource.Truncate(err.Error())))
	}
	if errs := hostInfo.CheckName(csr.Name); len(errs) > 0 {
		detail := "its common name is not a valid host name: " + errs[0].ErrorBody()
		return nil, resource.Invalid(field.Invalid(field.NewPath("csr"), resource.Truncate(csr.Name), detail))
	}
	return csr, nil
}

func newExpiry() time.Time { return expiryOf(time.Now()) }

func expiryOf(issuedAt time.Time) time.Time {
	return issuedAt.Add(pki.CertificateValidity).UTC().Truncate(time.Second)
}

// join registers a host. It opens no write transaction unless the request has an unused token.
func (r *routes) join(ctx context.Context, csr *pki.CSR, req *atlasv1.JoinRequest) (host *atlas.Host, _ error) {
	if err := resource.Invalid(validateRegistration(req.Registration, r.mesh)...); err != nil {
		return nil, err
	}
	var t *token
	load := func(v store.Reader) error {
		found, _, err := tokens.List(v, store.Query{Index: byDigest, Value: digest(req.Token)})
		if err != nil {
			return err
		}
		if len(found) == 0 {
			return rest.Unauthorized("the host token is invalid or has been deleted; %s", newTokenHint)
		}
		if host, err = atlas.Lookup(v, atlas.Hosts, csr.Name); err != nil {
			return err
		}
		t = found[0]
		return checkJoin(t, host, csr, req.Registration)
	}
	// If the token is used, the request repeats an earlier join.
	if err := r.store.View(ctx, load); err != nil || t.Status.Host != "" {
		return host, err
	}
	err := r.store.Update(ctx, func(tx store.Tx) (err error) {
		if err := load(tx); err != nil || t.Status.Host != "" {
			return err
		}
		if host, err = register(tx, host, t, csr, req.Registration); err != nil {
			return err
		}
		return record(ctx, tx, host, map[string]any{"token": t.Name, "address": req.Registration.Address, "fingerprint": csr.Fingerprint})
	})
	return host, err
}

const newTokenHint = `create another with "freehold create host-token"`

// checkJoin returns an error unless a request is a new join or repeats the one that used t. host has
// the requested name, or is nil.
func checkJoin(t *token, host *atlas.Host, csr *pki.CSR, registration atlasv1.Registration) error {
	sameKey := host != nil && host.Status.Certificate.Fingerprint == csr.Fingerprint
	switch {
	case t.Status.Host == csr.Name && sameKey && host.Status.Registration == registration:
		return nil
	case t.Status.Host != "":
		return rest.Conflict("host token %q was already used by host %q; %s", t.Name, t.Status.Host, newTokenHint)
	case !time.Now().Before(t.Spec.ExpiresAt):
		return rest.Unauthorized("host token %q expired at %s; %s", t.Name, t.Spec.ExpiresAt.Format(time.RFC3339), newTokenHint)
	case host != nil && !sameKey:
		return rest.Conflict("host %q already exists with another key; choose another name, or delete that host if this one replaces it", host.Name)
	}
	return nil
}

// setRegistration changes the registration of host, and returns it for the caller to store. If host is
// nil, it creates one.
func setRegistration(tx store.Tx, host *atlas.Host, name string, registration atlasv1.Registration) (*atlas.Host, error) {
	var err error
	if host == nil {
		host = &atlas.Host{Name: name, Labels: map[string]string{atlasv1.LabelHost: name}}
		host.Status.Registration = registration
		if err := atlas.RequireFenceCheck(tx, &host.Status); err != nil {
			return nil, err
		}
		err = atlas.Hosts.Create(tx, host)
	} else {
		err = release(tx, host.Status.Registration)
	}
	if err != nil {
		return nil, err
	}
	host.Status.Registration = registration
	return host, claim(tx, registration, name)
}

func markJoining(host *atlas.Host) {
	atlas.SetCondition(&host.Status.Readiness, meta.ConditionReady, false, reasonJoining,
		fmt.Sprintf(`waiting for metald at %s; run "metald serve" on the host`, apiAddress(host.Status.Registration)))
}

// register stores the registration in host, creating the host if it is nil, and marks t as used.
func register(tx store.Tx, host *atlas.Host, t *token, csr *pki.CSR, registration atlasv1.Registration) (*atlas.Host, error) {
	removed, err := loadRemovals(tx)
	if err != nil {
		return nil, err
	}
	if err := claimName(tx, csr.Name, registration.Address, csr.Fingerprint); err != nil {
		return nil, err
	}
	if host, err = setRegistration(tx, host, csr.Name, registration); err != nil {
		return nil, err
	}
	host.Labels = labels.Merge(host.Labels, t.Labels)
	host.Labels[atlasv1.LabelHost] = host.Name
	host.Status.RegisteredAt = nowAfter(host.Status.RegisteredAt, removed[host.Name])
	host.Status.Certificate = atlasv1.HostCertificate{Fingerprint: csr.Fingerprint, ExpiresAt: newExpiry()}
	host.Status.Credentials = atlasv1.HostCredentials{}
	if !atlas.HostReady(host) {
		markJoining(host)
	}
	// VMs that were lost with an earlier host of this name still hold their reservations.
	if err := atlas.SaveHost(tx, host); err != nil {
		return nil, err
	}
	t.Status.Host = host.Name
	return host, tokens.Update(tx, t)
}

// recognize stores evidence and returns a conflict if the certificate in req is from a join that the
// database lacks. Such a host must not be told that it was removed, nor get a certificate for its former
// address.
func (r *routes) recognize(ctx context.Context, csr *pki.CSR, req *atlasv1.RenewRequest) error {
	a, err := r.ca.load(ctx)
	if err != nil {
		return err
	}
	entry := announcement(a.bundle, csr, req)
	if entry == nil {
		return nil
	}
	var d *dossier
	err = r.store.View(ctx, func(v store.Reader) (err error) {
		d, err = loadDossier(v, csr.Name)
		return err
	})
	if err != nil || !d.addAnnouncement(entry) {
		return err
	}
	if d.changed() {
		if err := r.store.Update(ctx, func(tx store.Tx) error { return saveAnnouncement(tx, csr.Name, entry) }); err != nil {
			return err
		}
	}
	return rest.Conflict("host %q joined after the server's database was backed up, so its certificate is not renewed; %s",
		csr.Name, differences.Hint(atlas.HostReference(csr.Name)))
}

func saveAnnouncement(tx store.Tx, name string, entry *atlas.HostEntry) error {
	d, err := loadDossier(tx, name)
	if err != nil || !d.addAnnouncement(entry) {
		return err
	}
	return d.save(tx)
}

// announcement returns what the certificate in req says about the sender of csr. It returns nil unless
// one of cas has issued the certificate to that host and key. The certificate may have expired.
func announcement(cas pki.Bundle, csr *pki.CSR, req *atlasv1.RenewRequest) *atlas.HostEntry {
	c, err := pki.ParseCertificate([]byte(req.Certificate))
	if err != nil || len(c.IPAddresses) != 1 || len(validation.IsValidPortNum(req.APIPort)) > 0 {
		return nil
	}
	// Validity is not checked: a certificate that is reissued during a rotation can date from before its CA.
	if cas.IssuerOf(c) == nil {
		return nil
	}
	issuedAt := c.NotAfter.Add(-pki.CertificateValidity)
	if err := (identity{name: csr.Name, fingerprint: csr.Fingerprint}).verify(c); err != nil {
		return nil
	}
	address, _ := netip.AddrFromSlice(c.IPAddresses[0])
	return &atlas.HostEntry{RegisteredAt: issuedAt, API: netip.AddrPortFrom(address.Unmap(), uint16(req.APIPort)), Fingerprint: csr.Fingerprint}
}

// renew extends a host's certificate. Anyone who has seen a request can replay it, so renew writes at
// most once per minRenewal. A replay gains nothing: certificates are public.
func (r *routes) renew(ctx context.Context, csr *pki.CSR) (host *atlas.Host, _ error) {
	var changed bool
	load := func(v store.Reader) (err error) {
		host, err = atlas.Lookup(v, atlas.Hosts, csr.Name)
		if err != nil {
			return err
		}
		if host == nil || host.Status.Certificate.Fingerprint != csr.Fingerprint {
			return rest.Forbidden(`host %q is not in the region, or joined with another key; run "metald join" with a new token`, csr.Name)
		}
		// The gain is negative if the clock was ahead at the last renewal.
		gain := newExpiry().Sub(host.Status.Certificate.ExpiresAt)
		changed = gain >= minRenewal || gain < -time.Minute
		return nil
	}
	if err := r.store.View(ctx, load); err != nil || !changed {
		return host, err
	}
	err := r.store.Update(ctx, func(tx store.Tx) error {
		if err := load(tx); err != nil || !changed {
			return err
		}
		host.Status.Certificate.ExpiresAt = newExpiry()
		if err := atlas.Hosts.Update(tx, host); err != nil {
			return err
		}
		return record(ctx, tx, host, host.Status.Certificate)
	})
	return host, err
}

// record audits a request that host has made.
func record(ctx context.Context, tx store.Tx, host *atlas.Host, detail any) error {
	e, err := audit.NewEntry(ctx, "host:"+host.Name).WithDetail(detail)
	if err != nil {
		return err
	}
	e.Time = time.Now().UTC()
	e.Action = rest.OperationID(ctx)
	e.Kind = atlas.Hosts.Kind.Name
	e.Name = host.Name
	e.UID = host.UID
	return audit.Append(tx, e)
}
