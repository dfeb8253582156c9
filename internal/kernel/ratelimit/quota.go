package ratelimit

import (
	"container/list"
	"net/netip"
	"sync"
)

// Quota limits how much of a resource, such as memory or connections, each caller holds. All
// anonymous clients count as one caller, named "".
//
// A caller that exceeds its limit loses the oldest claim of the address that holds the most.
// Refusing the newest claim instead would let idle claims lock everyone else out. A Quota is safe
// for concurrent use.
type Quota struct {
	anonymous, authenticated int64

	mu       sync.Mutex
	accounts map[string]*account
}

// account holds the claims of one caller.
type account struct {
	used      int64
	addresses map[netip.Prefix]*claimList
}

// claimList holds the claims of one address, oldest first.
type claimList struct {
	list.List
	used int64
}

// NewQuota returns a quota with one limit for all anonymous clients together, and another for each
// authenticated caller.
func NewQuota(anonymous, authenticated int64) *Quota {
	return &Quota{anonymous: anonymous, authenticated: authenticated, accounts: map[string]*account{}}
}

// Claim is a share of a [Quota]. Its methods do nothing once it has been released or evicted.
type Claim struct {
	quota   *Quota
	evict   func()
	caller  string
	address netip.Prefix
	size    int64
	// charged is the part of size that counts toward the limit.
	charged int64
	element *list.Element // nil once the claim has ended
}

// Claim claims size units for a caller. If the claim is later evicted, evict is called once, and
// must free the resource without blocking or calling the Quota.
func (q *Quota) Claim(caller string, address netip.Addr, size int64, evict func()) *Claim {
	q.mu.Lock()
	defer q.mu.Unlock()
	c := &Claim{quota: q, evict: evict, caller: caller, address: ClientPrefix(address), size: size}
	c.link()
	return c
}

// Move makes c the newest claim of the given caller and address.
func (c *Claim) Move(caller string, address netip.Addr) {
	c.quota.mu.Lock()
	defer c.quota.mu.Unlock()
	c.move(caller, address)
}

// Renew is like [Claim.Move], but keeps the caller.
func (c *Claim) Renew(address netip.Addr) {
	c.quota.mu.Lock()
	defer c.quota.mu.Unlock()
	c.move(c.caller, address)
}

func (c *Claim) move(caller string, address netip.Addr) {
	if c.element != nil {
		c.unlink()
		c.caller = caller
		c.address = ClientPrefix(address)
		c.link()
	}
}

// Caller returns the caller that holds c.
func (c *Claim) Caller() string {
	c.quota.mu.Lock()
	defer c.quota.mu.Unlock()
	return c.caller
}

// Grow changes the size of c by n, which may be negative.
func (c *Claim) Grow(n int64) {
	c.quota.mu.Lock()
	defer c.quota.mu.Unlock()
	if c.element != nil {
		c.size += n
		c.settle()
	}
}

// Release ends c.
func (c *Claim) Release() {
	c.quota.mu.Lock()
	defer c.quota.mu.Unlock()
	if c.element != nil {
		c.unlink()
	}
}

func (c *Claim) link() {
	a := c.quota.accounts[c.caller]
	if a == nil {
		a = &account{addresses: map[netip.Prefix]*claimList{}}
		c.quota.accounts[c.caller] = a
	}
	if a.addresses[c.address] == nil {
		a.addresses[c.address] = &claimList{}
	}
	c.element = a.addresses[c.address].PushBack(c)
	c.settle()
}

func (c *Claim) unlink() {
	c.charge(0)
	a := c.quota.accounts[c.caller]
	claims := a.addresses[c.address]
	claims.Remove(c.element)
	c.element = nil
	if claims.Len() == 0 {
		delete(a.addresses, c.address)
	}
	if len(a.addresses) == 0 {
		delete(c.quota.accounts, c.caller)
	}
}

func (c *Claim) charge(n int64) {
	a := c.quota.accounts[c.caller]
	a.used += n - c.charged
	a.addresses[c.address].used += n - c.charged
	c.charged = n
}

// settle charges the size of c, and evicts claims until its caller is within the limit.
func (c *Claim) settle() {
	limit := c.quota.authenticated
	if c.caller == "" {
		limit = c.quota.anonymous
	}
	// One large claim must not evict all the others.
	c.charge(min(c.size, limit/2))
	for a := c.quota.accounts[c.caller]; a.used > limit; {
		var largest *claimList
		for _, claims := range a.addresses {
			if largest == nil || claims.used > largest.used {
				largest = claims
			}
		}
		oldest := largest.Front().Value.(*Claim)
		oldest.unlink()
		oldest.evict()
	}
}
