package pools

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// eraseTimeout bounds one attempt. The next one continues where it has stopped.
	eraseTimeout = 10 * time.Minute
	// eraseRetry is the delay after an attempt that Ceph has failed. fullRetry is that in a full pool, which each one scans.
	eraseRetry, fullRetry = 5 * time.Second, 30 * time.Second
	// erasureLifetime is how long the outcome of an attempt is kept for its caller.
	erasureLifetime = time.Minute
	sweepInterval   = 10 * time.Minute
)

// erasure is the state of the attempts to erase one namespace.
type erasure struct {
	running bool
	// waitingFor is empty once the namespace is gone.
	waitingFor                    string
	requestedAt, endedAt, retryAt time.Time
}

// Erase is an [atlas.Erase]. Each call starts at most one attempt, so no erasure outlasts its caller's intent.
//
// A namespace is erased only while no Ceph user has a key for it. That protects a disk which some host still has,
// even if the database is out of date or the host belongs to another installation.
func (c *Controller) Erase(pool, namespace string) (waitingFor string) {
	key := pool + "/" + namespace
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.erasures, func(_ string, e *erasure) bool { return !e.running && time.Since(e.endedAt) > erasureLifetime })
	e := c.erasures[key]
	if e == nil {
		e = &erasure{waitingFor: awaitPool(pool), requestedAt: time.Now()}
		c.erasures[key] = e
	}
	switch {
	case e.waitingFor == "":
		delete(c.erasures, key)
	case !e.running && !time.Now().Before(e.retryAt):
		e.running = true
		c.wake(eraseController, key)
	}
	return e.waitingFor
}

// isErasing reports whether [Controller.Erase] is waiting for a namespace.
func (s *openPool) isErasing(namespace string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.erasures[s.pool.Name+"/"+namespace]
	return e != nil && e.waitingFor != ""
}

func (c *Controller) reconcileErasure(ctx context.Context, key string) (reconcile.Result, error) {
	c.mu.Lock()
	requested := c.erasures[key] != nil && c.erasures[key].running
	c.mu.Unlock()
	if !requested {
		return reconcile.Result{}, nil
	}
	pool, namespace, _ := strings.Cut(key, "/")
	waitingFor, err := c.tryErase(ctx, pool, namespace)
	result := &erasure{waitingFor: waitingFor, endedAt: time.Now()}
	if err != nil {
		result.waitingFor = fmt.Sprintf("storage pool %s: %v", pool, err)
		result.retryAt = time.Now().Add(eraseRetry)
	}
	switch {
	case errors.Is(err, ceph.ErrBusy):
		result.waitingFor += "; if its host was removed by force, power that off"
	case errors.Is(err, ceph.ErrFull):
		result.waitingFor += "; the disk's data is freed, except what snapshots hold, and the rest follows once the pool has space"
		result.retryAt = time.Now().Add(fullRetry)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	result.requestedAt = c.erasures[key].requestedAt
	if err == nil && waitingFor != "" && time.Since(result.requestedAt) < atlas.KeyPatience {
		result.waitingFor = awaitPool(pool) // revoking the keys always takes a moment
	}
	c.erasures[key] = result
	return reconcile.Result{}, nil
}

func (c *Controller) tryErase(ctx context.Context, pool, namespace string) (waitingFor string, _ error) {
	s, err := c.open(ctx, pool)
	if err != nil {
		return "", err
	}
	if s == nil {
		return fmt.Sprintf("storage pool %s does not exist; create it again", pool), nil
	}
	if waitingFor, err := s.checkNoKeys(ctx, namespace); waitingFor != "" || err != nil {
		return waitingFor, err
	}
	ctx, cancel := context.WithTimeout(ctx, eraseTimeout)
	defer cancel()
	c.mu.Lock()
	if e := c.erasures[pool+"/"+namespace]; e.retryAt.IsZero() { // otherwise, keep reporting the last failure
		e.waitingFor = awaitPool(pool)
	}
	c.mu.Unlock()
	if s.info.Full {
		return "", cmp.Or(s.cluster.DiscardData(ctx, namespace), ceph.ErrFull)
	}
	if err := s.cluster.EraseNamespace(ctx, namespace); err != nil {
		return "", err
	}
	if !strings.HasPrefix(namespace, metalv1.VMNamespacePrefix) {
		return "", nil
	}
	if err := s.cluster.RemoveObject(ctx, namespace, metalv1.VariablesObject); err != nil {
		return "", fmt.Errorf("remove the UEFI variables: %w", err)
	}
	if err := s.cluster.RemoveObject(ctx, namespace, metalv1.RecordObject); err != nil {
		return "", fmt.Errorf("remove the VM's record: %w", err)
	}
	return "", nil
}

// checkNoKeys returns "" if the pool is usable, and Ceph confirms that nobody has a key for the namespace.
func (s *openPool) checkNoKeys(ctx context.Context, namespace string) (waitingFor string, _ error) {
	if unusable := s.unusable(); unusable != "" {
		return unusable, nil
	}
	if host := s.grantingTo(namespace); host != "" {
		return awaitKey(host), nil
	}
	// While a user is known to exist, there is no need to ask Ceph.
	if waitingFor := s.awaitUsers(s.knownUsers(), namespace); waitingFor != "" {
		return waitingFor, nil
	}
	users, err := s.listUsers(ctx)
	return s.awaitUsers(users, namespace), err
}

func awaitPool(pool string) string { return "waiting for storage pool " + pool }

func awaitKey(host string) string {
	return fmt.Sprintf(`waiting for host %s to release its key; if this lasts, check that host and "freehold get differences"`, host)
}

func (s *openPool) grantingTo(namespace string) (host string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for host, namespaces := range s.state.granting {
		if slices.Contains(namespaces, namespace) {
			return host
		}
	}
	return ""
}

// awaitUsers describes one of users that has a key for the namespace, and has its host's keys checked.
func (s *openPool) awaitUsers(users []ceph.User, namespace string) (waitingFor string) {
	i := slices.IndexFunc(users, func(u ceph.User) bool { return u.Namespace == namespace })
	if i < 0 {
		return ""
	}
	h, _ := holderOf(users[i].Name)
	if h.installation != s.cfg.Installation || h.storagePool != s.pool.Name {
		return fmt.Sprintf(`another installation or storage pool has a key for it; if that no longer needs the data, run "ceph auth rm client.%s"`, users[i].Name)
	}
	s.wakeKeys(s.pool.Name, h.host)
	return fmt.Sprintf(`%s, or if the host is gone for good, run "ceph auth rm client.%s"`, awaitKey(h.host), users[i].Name)
}

// sweep removes the base images that no Image has and no disk is cloned from. They are only a cache: a host imports
// one again if it is needed after all, as by another installation.
func (c *Controller) sweep(ctx context.Context, name string) (reconcile.Result, error) {
	s, err := c.open(ctx, name)
	if s == nil {
		return reconcile.Result{}, err
	}
	if s.unusable() != "" || s.info.Full {
		return reconcile.Result{After: sweepInterval}, nil
	}
	namespaces, err := s.cluster.Namespaces(ctx)
	for _, namespace := range namespaces {
		if digest, isImage := strings.CutPrefix(namespace, metalv1.ImageNamespacePrefix); isImage {
			err = errors.Join(err, s.removeUnusedBase(ctx, digest))
		}
	}
	if err != nil {
		return reconcile.Result{}, reconcile.RetryAfter(sweepInterval, fmt.Errorf("remove the unused images of storage pool %s: %w", name, err))
	}
	return reconcile.Result{After: sweepInterval}, nil
}

func (s *openPool) removeUnusedBase(ctx context.Context, digest string) error {
	var used bool
	err := s.cfg.Store.View(ctx, func(r store.Reader) error {
		images, _, err := atlas.Images.List(r, store.Query{Index: atlas.ByBlob, Value: digest})
		used = len(images) > 0
		return err
	})
	if err != nil || used {
		return err
	}
	namespace := metalv1.ImageNamespace(digest)
	if cloned, err := s.cluster.Cloned(ctx, namespace); err != nil || cloned {
		return err
	}
	if waitingFor, err := s.checkNoKeys(ctx, namespace); waitingFor != "" || err != nil {
		return err
	}
	// If a clone appears now, Ceph keeps the image for it, but without the snapshot. Free the name for a new import.
	base := ceph.Ref{Namespace: namespace, Image: metalv1.BaseImage}
	if err := s.cluster.Rename(ctx, base, ceph.Ref{Namespace: namespace, Image: "unused-" + rand.Text()}); err != nil && !errors.Is(err, ceph.ErrNotFound) {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, eraseTimeout)
	defer cancel()
	return s.cluster.EraseNamespace(ctx, namespace)
}
