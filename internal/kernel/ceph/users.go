package ceph

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"net/netip"
	"regexp"
	"strings"
)

// Access is what a user may do: use one namespace, from one address.
type Access struct {
	Namespace string
	// ReadPrefix, if set, also lets the user read the namespaces whose names have this prefix.
	ReadPrefix string
	From       netip.Addr
}

// noncePattern matches the numbers from 1000 to almost 2^32. Ceph would accept a smaller one, or a larger one that
// wraps around, as the prefix length of a range of addresses.
const noncePattern = `([1-9][0-9]{3,8}|[1-3][0-9]{9}|4[01][0-9]{8}|42[0-8][0-9]{7}|429[0-3][0-9]{6}|4294[0-8][0-9]{5}|42949[0-5][0-9]{4}|429496[0-6][0-9]{3})`

// Caps returns the capabilities for a in pool, as arguments of "ceph auth get-or-create". Unlike the customary
// "profile rbd", they let the user blocklist only single clients at its own address, which [Client.BreakLock] needs.
func (a Access) Caps(pool string) []string {
	from := a.From.Unmap().WithZone("")
	network := "network " + netip.PrefixFrom(from, from.BitLen()).String()
	address := strings.NewReplacer(".", "[.]", "[", "[[]", "]", "[]]").Replace(netip.AddrPortFrom(from, 0).String())
	mon := fmt.Sprintf(`allow r %[1]s, allow command "osd blocklist" with blocklistop=add addr regex "^(v1:|v2:|any:)?%[2]s/%[3]s$" %[1]s`,
		network, address, noncePattern)
	osd := fmt.Sprintf("profile rbd pool=%s namespace=%s %s", pool, a.Namespace, network)
	if a.ReadPrefix != "" {
		osd += fmt.Sprintf(", profile rbd-read-only pool=%s namespace=%s* %s", pool, a.ReadPrefix, network)
	}
	return []string{"mon", mon, "osd", osd}
}

// User is a Ceph user that can write to one namespace.
type User struct {
	// Name lacks the prefix "client.".
	Name, Namespace string
	// Digest is the [KeyDigest] of its key.
	Digest string
	// From is the only address from which the key works. It is invalid if there is no such limit.
	From netip.Addr
}

// KeyDigest returns the SHA-256 digest of a key, in hexadecimal.
func KeyDigest(key string) string {
	sum := sha256.Sum256([]byte(key))
	return hex.EncodeToString(sum[:])
}

type authEntry struct {
	Entity string            `json:"entity"`
	Key    string            `json:"key"`
	Caps   map[string]string `json:"caps"`
}

var namespaceGrant = regexp.MustCompile(`^profile rbd pool=(\S+) namespace=([^\s,]+)(?: network ([^\s,]+))?`)

// Users returns the users that are confined to a namespace of the pool, whoever created them.
func (c Client) Users(ctx context.Context) ([]User, error) {
	var list struct {
		Entries []authEntry `json:"auth_dump"`
	}
	if err := c.ceph(ctx, &list, "auth", "ls"); err != nil {
		return nil, err
	}
	var users []User
	for _, e := range list.Entries {
		name, isClient := strings.CutPrefix(e.Entity, "client.")
		grant := namespaceGrant.FindStringSubmatch(e.Caps["osd"])
		if isClient && grant != nil && grant[1] == c.Pool {
			user := User{Name: name, Namespace: grant[2], Digest: KeyDigest(e.Key)}
			if network, err := netip.ParsePrefix(grant[3]); err == nil && network.IsSingleIP() {
				user.From = network.Addr()
			}
			users = append(users, user)
		}
	}
	return users, nil
}

// EnsureUser creates a user, unless it exists, and returns its key. It fails if the user exists with other capabilities.
func (c Client) EnsureUser(ctx context.Context, name string, access Access) (key string, _ error) {
	var entries []authEntry
	if err := c.ceph(ctx, &entries, append([]string{"auth", "get-or-create", "client." + name}, access.Caps(c.Pool)...)...); err != nil {
		return "", err
	}
	if len(entries) != 1 || !ValidKey(entries[0].Key) {
		return "", fmt.Errorf("create Ceph user %s: the response has no key", name)
	}
	return entries[0].Key, nil
}

// RemoveUser deletes a user, if it exists. Its clients keep their access until their tickets expire, by default
// within an hour.
func (c Client) RemoveUser(ctx context.Context, name string) error {
	return ignore(c.ceph(ctx, nil, "auth", "rm", "client."+name), ErrNotFound)
}
