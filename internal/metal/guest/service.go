package guest

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"freehold.dev/freehold/internal/kernel/rest"
)

const (
	// maxWait limits the duration of a long poll.
	maxWait        = 60 * time.Second
	requestTimeout = maxWait + 30*time.Second
	// ec2Version is the EC2 metadata version that guests request by default.
	ec2Version = "2009-04-04"
	// firstUnprivilegedPort is the lowest port that any account in a guest can bind.
	firstUnprivilegedPort = 1024
)

// Serve runs the metadata service for one VM until l is closed. It always returns an error.
func (g *Guests) Serve(id string, l net.Listener) error {
	server := &http.Server{
		Handler:           g.handler(id),
		ReadHeaderTimeout: 10 * time.Second,
		ReadTimeout:       rest.ReadTimeout,
		WriteTimeout:      requestTimeout,
		IdleTimeout:       requestTimeout,
		MaxHeaderBytes:    8 << 10,
		ErrorLog:          slog.NewLogLogger(g.cfg.Logger.Handler(), slog.LevelDebug),
	}
	defer server.Close()
	return server.Serve(l)
}

// view is a snapshot of the data served to a guest.
type view struct {
	Generation        int64             `json:"generation"`
	Hostname          string            `json:"hostname"`
	SSHKeys           []string          `json:"ssh_keys"`
	SSHKeysGeneration int64             `json:"ssh_keys_generation"`
	Metadata          map[string]string `json:"metadata"`

	id, userData string
	mac          string
	offeredKeys  string
	addresses    []netip.Prefix
}

// lookup returns the VM's current data. ok is false before the first Update and after Remove.
func (g *Guests) lookup(id string) (v view, m *machine, etag string, changed <-chan struct{}, ok bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	m, ok = g.vms[id]
	if !ok || m.data == nil {
		return view{}, nil, "", nil, false
	}
	d := m.data
	values := d.Metadata
	if values == nil {
		values = map[string]string{}
	}
	v = view{
		Generation: d.Version, Hostname: d.Hostname, SSHKeys: m.keys(), SSHKeysGeneration: d.SSHKeysGeneration, Metadata: values,
		id: d.InstanceID, userData: d.UserData, mac: d.Network.MAC, addresses: d.Network.Addresses, offeredKeys: strings.Join(m.offeredKeys, "\n"),
	}
	return v, m, m.etag, m.changed, true
}

func (g *Guests) handler(id string) http.Handler {
	mux := http.NewServeMux()
	get := func(pattern string, handle func(http.ResponseWriter, *http.Request, view)) {
		mux.HandleFunc("GET "+pattern, func(w http.ResponseWriter, r *http.Request) {
			v, m, etag, _, ok := g.lookup(id)
			if !ok {
				writeUnavailable(w)
				return
			}
			handle(w, r, v)
			if completesKeyRead(r, v) {
				g.ack(m, etag)
			}
		})
	}
	mux.HandleFunc("GET /v1", func(w http.ResponseWriter, r *http.Request) { g.serveAll(w, r, id) })
	get("/v1/generation", func(w http.ResponseWriter, _ *http.Request, v view) { writeJSON(w, v.Generation) })
	get("/v1/hostname", func(w http.ResponseWriter, _ *http.Request, v view) { writeJSON(w, v.Hostname) })
	get("/v1/ssh_keys", func(w http.ResponseWriter, _ *http.Request, v view) { writeJSON(w, v.SSHKeys) })
	mux.HandleFunc("PUT /v1/ssh_keys_installed/{generation}", func(w http.ResponseWriter, r *http.Request) { g.serveInstalled(w, r, id) })
	get(sessionKeysPath, func(w http.ResponseWriter, _ *http.Request, v view) { writeText(w, v.offeredKeys+"\n") })
	get("/v1/metadata", func(w http.ResponseWriter, _ *http.Request, v view) { writeJSON(w, v.Metadata) })
	get("/v1/metadata/{key...}", func(w http.ResponseWriter, r *http.Request, v view) {
		value, ok := v.Metadata[r.PathValue("key")]
		if !ok {
			http.NotFound(w, r)
			return
		}
		writeJSON(w, value)
	})
	if g.cfg.Registry != nil {
		mux.Handle("GET /v2/", g.cfg.Registry)
	}
	get("/{$}", func(w http.ResponseWriter, _ *http.Request, _ view) { writeText(w, ec2Version+"\nlatest") })
	get("/{tree}/{path...}", func(w http.ResponseWriter, r *http.Request, v view) {
		text, ok := v.ec2(r.PathValue("path"))
		if !ok || !isEC2Version(r.PathValue("tree")) {
			http.NotFound(w, r)
			return
		}
		writeText(w, text)
	})
	// IMDSv2 clients request a token first. It is never checked, because only the guest can reach
	// this listener.
	mux.HandleFunc("PUT /latest/api/token", func(w http.ResponseWriter, _ *http.Request) { writeText(w, id) })
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("X-Forwarded-For") != "" {
			http.Error(w, "proxied requests are not allowed", http.StatusForbidden)
			return
		}
		mux.ServeHTTP(w, r)
	})
}

// serveAll serves the whole document with an ETag. A matching If-None-Match acknowledges the data
// and, with "Prefer: wait=N", waits up to N seconds for a change before returning 304.
func (g *Guests) serveAll(w http.ResponseWriter, r *http.Request, id string) {
	ctx, cancel := context.WithTimeout(r.Context(), preferredWait(r.Header.Get("Prefer")))
	defer cancel()
	for {
		v, m, etag, changed, ok := g.lookup(id)
		if !ok {
			writeUnavailable(w)
			return
		}
		quoted := strconv.Quote(etag)
		known := r.Header.Get("If-None-Match")
		if known == quoted {
			g.ack(m, etag)
			select {
			case <-changed:
				continue
			case <-ctx.Done():
				w.WriteHeader(http.StatusNotModified)
				return
			}
		}
		w.Header().Set("ETag", quoted)
		writeJSON(w, v)
		if known == "" {
			g.ack(m, etag)
		}
		return
	}
}

// serveInstalled accepts the guest's report that it installed a generation of SSH keys. Reading the
// keys does not show that they were installed, because any process in the guest may read them. The
// report must come from a privileged port, which only root can bind. Otherwise the holder of a replaced
// key could suppress its revocation with a false report.
func (g *Guests) serveInstalled(w http.ResponseWriter, r *http.Request, id string) {
	v, m, _, _, ok := g.lookup(id)
	generation, err := strconv.ParseInt(r.PathValue("generation"), 10, 64)
	client, _ := netip.ParseAddrPort(r.RemoteAddr)
	switch {
	case !client.IsValid() || client.Port() >= firstUnprivilegedPort:
		http.Error(w, "the request must come from a source port below 1024", http.StatusForbidden)
	case !ok:
		writeUnavailable(w)
	case err != nil || generation < 0 || generation > v.SSHKeysGeneration:
		http.Error(w, "the path must end in a value of ssh_keys_generation", http.StatusBadRequest)
	default:
		g.reportKeys(id, m, generation)
		w.WriteHeader(http.StatusNoContent)
	}
}

// preferredWait parses the wait preference of RFC 7240.
func preferredWait(prefer string) time.Duration {
	value, ok := strings.CutPrefix(prefer, "wait=")
	seconds, err := strconv.Atoi(value)
	if !ok || err != nil || seconds < 0 {
		return 0
	}
	return min(time.Duration(seconds)*time.Second, maxWait)
}

// completesKeyRead reports whether r is the last request needed to read all SSH keys.
func completesKeyRead(r *http.Request, v view) bool {
	if !isEC2Version(r.PathValue("tree")) {
		return r.URL.Path == "/v1/ssh_keys"
	}
	path := strings.TrimSuffix(r.PathValue("path"), "/")
	if len(v.SSHKeys) == 0 {
		return path == "meta-data/public-keys"
	}
	return path == fmt.Sprintf("meta-data/public-keys/%d/openssh-key", len(v.SSHKeys)-1)
}

// isEC2Version reports whether name is "latest" or a date.
func isEC2Version(name string) bool {
	_, err := time.Parse(time.DateOnly, name)
	return name == "latest" || err == nil
}

// ec2 returns a file or directory listing of the EC2 metadata tree.
func (v view) ec2(path string) (string, bool) {
	path = strings.TrimSuffix(path, "/")
	files := v.ec2Files()
	if content, ok := files[path]; ok {
		return content, true
	}
	var names []string
	for name := range files {
		rest, ok := strings.CutPrefix(name, path+"/")
		if path == "" {
			rest, ok = name, true
		}
		if !ok {
			continue
		}
		first, _, isDir := strings.Cut(rest, "/")
		if isDir {
			first += "/"
		}
		names = append(names, first)
	}
	slices.Sort(names)
	return strings.Join(slices.Compact(names), "\n"), len(names) > 0
}

// talosConfig matches a top-level key of a Talos machine configuration. Such user data is never served: it has
// the cluster's keys, every pod can reach this service, and Talos itself reads it from the seed.
var talosConfig = regexp.MustCompile(`(?m)^(machine:|(version|apiVersion): +["']?v1alpha1)`)

func (v view) ec2Files() map[string]string {
	files := map[string]string{
		"meta-data/instance-id":    v.id,
		"meta-data/hostname":       v.Hostname,
		"meta-data/local-hostname": v.Hostname,
		"meta-data/mac":            v.mac,
	}
	if v.userData != "" && !talosConfig.MatchString(v.userData) {
		files["user-data"] = v.userData
	}
	for _, address := range v.addresses {
		name := "meta-data/local-ipv4"
		if address.Addr().Is6() {
			name = "meta-data/ipv6"
		}
		if _, ok := files[name]; !ok {
			files[name] = address.Addr().String()
		}
	}
	// EC2 lists public keys as "index=name" instead of as directories.
	var list []string
	for i, key := range v.SSHKeys {
		n := strconv.Itoa(i)
		list = append(list, n+"=key-"+n)
		files["meta-data/public-keys/"+n+"/openssh-key"] = key
	}
	files["meta-data/public-keys"] = strings.Join(list, "\n")
	return files
}

// writeUnavailable responds to a guest whose data is not loaded yet.
func writeUnavailable(w http.ResponseWriter) {
	w.Header().Set("Retry-After", "1")
	http.Error(w, "metadata is not available yet; retry later", http.StatusServiceUnavailable)
}

func writeText(w http.ResponseWriter, text string) {
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	if !utf8.ValidString(text) {
		w.Header().Set("Content-Type", "application/octet-stream")
	}
	_, _ = io.WriteString(w, text)
}

func writeJSON(w http.ResponseWriter, v any) {
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(v)
}
