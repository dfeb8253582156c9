// Package openstack is a fake OpenStack cloud for tests. It implements enough of Keystone, Nova,
// Neutron and Glance to create servers and ports. Servers are simulated Talos machines that boot
// from their user data.
package openstack

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"
	"uuid"

	"freehold.dev/freehold/internal/talosim"
)

// Names of the predefined resources.
const (
	Network       = "talos-net"
	Image         = "talos-1.12.6"
	Flavor        = "m1.talos"
	LargeFlavor   = "m1.large"
	SecurityGroup = "talos"
)

// Cloud is a running fake cloud. The caller must close it.
type Cloud struct {
	server *httptest.Server
	sim    *talosim.Sim
	ids    map[string]string // IDs of the predefined resources, by name

	mu      sync.Mutex
	ports   map[string]*port
	servers map[string]*server
	booted  int
	held    chan struct{}
	// failures is the number of upcoming servers that get the status ERROR.
	failures  int
	unhandled []string
}

// New starts a cloud without servers.
func New() (*Cloud, error) {
	sim, err := talosim.New(talosim.Options{Timing: talosim.Fast})
	if err != nil {
		return nil, fmt.Errorf("start the simulator: %w", err)
	}
	c := &Cloud{sim: sim, ids: map[string]string{}, ports: map[string]*port{}, servers: map[string]*server{}}
	for _, name := range []string{Network, Image, Flavor, LargeFlavor, SecurityGroup} {
		c.ids[name] = uuid.New().String()
	}
	mux := http.NewServeMux()
	c.keystone(mux)
	c.nova(mux)
	c.neutron(mux)
	c.glance(mux)
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		c.mu.Lock()
		c.unhandled = append(c.unhandled, r.Method+" "+r.URL.String())
		c.mu.Unlock()
		http.Error(w, `{"error":{"message":"not implemented"}}`, http.StatusNotFound)
	})
	c.server = httptest.NewServer(mux)
	return c, nil
}

// Close stops the cloud and its servers.
func (c *Cloud) Close() {
	c.Release()
	c.server.CloseClientConnections()
	c.server.Close()
	_ = c.sim.Close()
}

// Env returns the OS_* variables for connecting to the cloud.
func (c *Cloud) Env() []string {
	return []string{
		"OS_AUTH_URL=" + c.server.URL + "/v3", "OS_REGION_NAME=RegionOne", "OS_USERNAME=freehold", "OS_PASSWORD=" + password,
		"OS_PROJECT_NAME=tenants", "OS_USER_DOMAIN_NAME=Default", "OS_PROJECT_DOMAIN_NAME=Default",
	}
}

// Booted returns the number of servers ever created.
func (c *Cloud) Booted() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.booted
}

// Servers returns the sorted names of the existing servers.
func (c *Cloud) Servers() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	var out []string
	for _, s := range c.servers {
		out = append(out, s.Name)
	}
	slices.Sort(out)
	return out
}

// Flavors returns the servers' flavor names, in the order of Servers.
func (c *Cloud) Flavors() []string {
	var out []string
	for _, name := range c.Servers() {
		c.mu.Lock()
		for _, s := range c.servers {
			for _, flavor := range []string{Flavor, LargeFlavor} {
				if s.Name == name && s.flavor == c.ids[flavor] {
					out = append(out, flavor)
				}
			}
		}
		c.mu.Unlock()
	}
	return out
}

// Ports returns the number of existing ports.
func (c *Cloud) Ports() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.ports)
}

// Unknown returns the requests that matched no route.
func (c *Cloud) Unknown() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.unhandled)
}

// Hold delays the responses to create requests until Release. The servers are still created.
func (c *Cloud) Hold() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.held = make(chan struct{})
}

// Release ends Hold.
func (c *Cloud) Release() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.held != nil {
		close(c.held)
		c.held = nil
	}
}

// Fail gives the next n servers the status ERROR.
func (c *Cloud) Fail(n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.failures = n
}

const password = "a password that no log may show"

func (c *Cloud) keystone(mux *http.ServeMux) {
	mux.HandleFunc("POST /v3/auth/tokens", func(w http.ResponseWriter, r *http.Request) {
		var in struct {
			Auth struct {
				Identity struct {
					Password struct {
						User struct{ Password string }
					}
				}
			}
		}
		readJSON(w, r, &in)
		if in.Auth.Identity.Password.User.Password != password {
			http.Error(w, `{"error":{"code":401,"message":"The request you have made requires authentication."}}`, http.StatusUnauthorized)
			return
		}
		var catalog []any
		for kind, path := range map[string]string{"identity": "/v3", "compute": "/compute/v2.1", "network": "/network", "image": "/image"} {
			catalog = append(catalog, map[string]any{"type": kind, "name": kind, "id": kind, "endpoints": []any{map[string]any{
				"id": kind, "interface": "public", "region": "RegionOne", "region_id": "RegionOne", "url": c.server.URL + path,
			}}})
		}
		w.Header().Set("X-Subject-Token", uuid.New().String())
		writeJSON(w, http.StatusCreated, map[string]any{"token": map[string]any{
			"expires_at": time.Now().Add(time.Hour).UTC().Format("2006-01-02T15:04:05.000000Z"), "issued_at": time.Now().UTC().Format("2006-01-02T15:04:05.000000Z"),
			"catalog": catalog, "methods": []string{"password"}, "roles": []any{map[string]any{"id": "member", "name": "member"}},
			"user":    map[string]any{"id": "freehold", "name": "freehold", "domain": map[string]any{"id": "default", "name": "Default"}},
			"project": map[string]any{"id": "tenants", "name": "tenants", "domain": map[string]any{"id": "default", "name": "Default"}},
		}})
	})
}

func (c *Cloud) glance(mux *http.ServeMux) {
	image := map[string]any{
		"id": c.ids[Image], "name": Image, "status": "active", "visibility": "public", "disk_format": "raw", "container_format": "bare",
		"size": 1 << 30, "created_at": "2026-01-01T00:00:00Z", "updated_at": "2026-01-01T00:00:00Z", "tags": []string{},
	}
	mux.HandleFunc("GET /image/v2/images", func(w http.ResponseWriter, r *http.Request) {
		list := []any{}
		if n := r.URL.Query().Get("name"); n == "" || n == Image {
			list = append(list, image)
		}
		writeJSON(w, http.StatusOK, map[string]any{"images": list})
	})
	mux.HandleFunc("GET /image/v2/images/{id}", func(w http.ResponseWriter, r *http.Request) {
		if r.PathValue("id") != c.ids[Image] {
			notFound(w, "image")
			return
		}
		writeJSON(w, http.StatusOK, image)
	})
}

func readJSON(w http.ResponseWriter, r *http.Request, into any) {
	_ = json.NewDecoder(http.MaxBytesReader(w, r.Body, 1<<20)).Decode(into)
}

func writeJSON(w http.ResponseWriter, status int, body any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(body)
}

func notFound(w http.ResponseWriter, what string) {
	writeJSON(w, http.StatusNotFound, map[string]any{"itemNotFound": map[string]any{"code": 404, "message": what + " could not be found."}})
}

// address returns a free address for a new port.
func address() (netip.Addr, error) {
	free, err := talosim.FreeAddresses(1)
	if err != nil {
		return netip.Addr{}, err
	}
	return free[0], nil
}

func mac(id string) string { return fmt.Sprintf("fa:16:3e:%s:%s:%s", id[0:2], id[2:4], id[4:6]) }

// matches reports whether fields satisfy the request's query filters.
func matches(r *http.Request, fields map[string]string) bool {
	for key, values := range r.URL.Query() {
		if want, known := fields[strings.ToLower(key)]; known && !slices.Contains(values, want) {
			return false
		}
	}
	return true
}
