package pools

import (
	"crypto/sha256"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/ceph"
)

const userPrefix = "freehold."

// holder is whom a Ceph user was created for. It is part of the user's name, so that Ceph itself records which
// host was given which key, even if the database has lost that.
type holder struct {
	installation, storagePool, host string
	// joined is when the host joined, in Unix seconds. It distinguishes a removed host from a later one of the same name.
	joined int64
}

// userName returns freehold.INSTALLATION.POOL.HOST.JOINED.HASH. Other capabilities give another name, so a user is
// never changed, and the old key works until the host has the new one.
func (h holder) userName(pool string, access ceph.Access) string {
	sum := sha256.Sum256([]byte(strings.Join(access.Caps(pool), "\n")))
	return fmt.Sprintf("%s%s.%s.%s.%d.%x", userPrefix, h.installation, h.storagePool, h.host, h.joined, sum[:12])
}

// holderOf reports false for a name that [holder.userName] has not returned.
func holderOf(user string) (holder, bool) {
	parts := strings.Split(user, ".")
	n := len(parts)
	if !strings.HasPrefix(user, userPrefix) || n < 6 {
		return holder{}, false
	}
	joined, err := strconv.ParseInt(parts[n-2], 10, 64)
	return holder{installation: parts[1], storagePool: parts[2], host: strings.Join(parts[3:n-2], "."), joined: joined}, err == nil
}

func accessTo(namespace string, from netip.Addr) ceph.Access {
	access := ceph.Access{Namespace: namespace, From: from}
	if strings.HasPrefix(namespace, metalv1.VMNamespacePrefix) {
		access.ReadPrefix = metalv1.ImageNamespacePrefix
	}
	return access
}

// keyFacts is all that determines the keys of one host for one pool.
type keyFacts struct {
	holder
	// pool is the RADOS pool.
	pool     string
	monitors []string
	// wanted has the namespaces that the database gives the host. has is the host's own list.
	wanted []string
	has    *metalv1.StorageKeyList
	users  []ceph.User
}

// keyPlan is what to do about them, in this order.
type keyPlan struct {
	// grant and drop have the namespaces whose keys are to be put on the host and deleted there.
	grant, drop []string
	// revoke has the users that the host then no longer has.
	revoke []string
	// lingering is set if the host uses a key that the database does not give it, or one for a former address.
	lingering bool
}

func planKeys(f *keyFacts) (plan keyPlan) {
	keys := map[string]metalv1.StorageKey{}
	namespaces := slices.Clone(f.wanted)
	for _, key := range f.has.Keys {
		keys[key.Namespace] = key
		namespaces = append(namespaces, key.Namespace)
	}
	// kept has the user that the host ends up with for each namespace.
	kept := map[string]string{}
	for _, namespace := range atlas.Union(namespaces) {
		key := keys[namespace]
		wanted := slices.Contains(f.wanted, namespace)
		inUse := key.InUse && !strings.HasPrefix(namespace, metalv1.ImageNamespacePrefix)
		if !wanted && !inUse {
			plan.drop = append(plan.drop, namespace)
			continue
		}
		plan.lingering = plan.lingering || !wanted
		kept[namespace] = key.User
		genuine := f.isGenuine(key)
		entitled := wanted || genuine
		if !entitled || !f.has.Address.IsValid() || isElsewhere(key, f.pool) {
			continue
		}
		kept[namespace] = f.userName(f.pool, accessTo(namespace, f.has.Address))
		if !genuine || key.User != kept[namespace] || !slices.Equal(key.Monitors, f.monitors) {
			plan.grant = append(plan.grant, namespace)
		}
	}
	for _, u := range f.users {
		h, _ := holderOf(u.Name)
		// Another installation may have a host of the same name. Its user is obsolete only for a disk that has
		// come here with this host.
		inherited := slices.Contains(plan.grant, u.Namespace) && f.isGenuine(keys[u.Namespace]) && keys[u.Namespace].User == u.Name
		own := h.host == f.host && h.installation == f.installation && h.storagePool == f.storagePool
		successor, hasDisk := kept[u.Namespace]
		obsolete := (own || inherited) && successor != u.Name
		hasFormerDaemon := u.From != f.has.Address && f.isOpenFrom(u.Namespace, u.From)
		switch {
		case !obsolete:
		case own && hasDisk && hasFormerDaemon:
			// Keep the user: its clients would stay connected without it, and a fence covers only the addresses of existing users.
			plan.lingering = true
		default:
			plan.revoke = append(plan.revoke, u.Name)
		}
	}
	return plan
}

// isOpenFrom reports whether the host has a storage daemon for a namespace that connects from the address a.
func (f *keyFacts) isOpenFrom(namespace string, a netip.Addr) bool {
	return slices.ContainsFunc(f.has.Keys, func(key metalv1.StorageKey) bool {
		return key.Namespace == namespace && slices.Contains(key.OpenFrom, a)
	})
}

// usesFormerAddress reports whether the host has a disk open from an address that its routes no longer choose.
func (f *keyFacts) usesFormerAddress() bool {
	return slices.ContainsFunc(f.has.Keys, func(key metalv1.StorageKey) bool {
		return slices.ContainsFunc(key.OpenFrom, func(a netip.Addr) bool { return a != f.has.Address })
	})
}

// isElsewhere reports whether key is for a disk in another RADOS pool, as it is if the storage pool was created again
// with other settings. Replacing it would cut the guest off from its data.
func isElsewhere(key metalv1.StorageKey, pool string) bool { return key.InUse && key.Pool != pool }

// isGenuine reports whether Ceph confirms that the host was given key. A host's word alone proves nothing.
func (f *keyFacts) isGenuine(key metalv1.StorageKey) bool {
	h, _ := holderOf(key.User)
	return h.host == f.host && slices.ContainsFunc(f.users, func(u ceph.User) bool {
		return u.Name == key.User && u.Namespace == key.Namespace && u.Digest == key.Digest
	})
}
