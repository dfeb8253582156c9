package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"freehold.dev/freehold/internal/testkit/workload/records"
)

// HTTP is served on two ports, so that firewall tests can allow one and block the other. Echo is
// served over TCP and UDP.
const (
	httpPort      = ":80"
	otherHTTPPort = ":8080"
	echoPort      = ":7"
)

// listen starts the HTTP and echo servers. A failure on one port does not affect the others.
func (g *guest) listen(ctx context.Context) error {
	var errs []error
	var config net.ListenConfig
	server := &http.Server{Handler: g.handler(), ReadHeaderTimeout: 30 * time.Second}
	for _, port := range []string{httpPort, otherHTTPPort} {
		listener, err := config.Listen(ctx, "tcp", port)
		if err != nil {
			errs = append(errs, err)
			continue
		}
		go func() { _ = server.Serve(listener) }()
	}
	if listener, err := config.Listen(ctx, "tcp", echoPort); err != nil {
		errs = append(errs, err)
	} else {
		go echoConnections(listener)
	}
	if packets, err := config.ListenPacket(ctx, "udp", echoPort); err != nil {
		errs = append(errs, err)
	} else {
		go echoPackets(packets)
	}
	return errors.Join(errs...)
}

func (g *guest) handler() http.Handler {
	mux := http.NewServeMux()
	text := func(pattern string, reply func(*http.Request) (string, error)) {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Content-Type", "text/plain; charset=utf-8")
			body, err := reply(r)
			if err != nil {
				w.WriteHeader(http.StatusBadGateway)
				body = err.Error()
			}
			fmt.Fprintln(w, strings.TrimSuffix(body, "\n"))
		})
	}
	mux.HandleFunc("GET /{$}", func(w http.ResponseWriter, _ *http.Request) { writeJSON(w, g.describe()) })
	text("GET /hostname", func(*http.Request) (string, error) { return hostname(), nil })
	text("GET /boot-id", func(*http.Request) (string, error) { return bootID(), nil })
	text("GET /addresses", func(*http.Request) (string, error) { return strings.Join(addresses(), "\n"), nil })
	text("GET /keys", func(*http.Request) (string, error) {
		keys, err := os.ReadFile(authorizedKeys)
		return string(keys), err
	})
	mux.HandleFunc("GET /metadata", func(w http.ResponseWriter, _ *http.Request) { writeJSON(w, g.identity.current()) })
	text("GET /try", func(r *http.Request) (string, error) { return fetchURL(r.Context(), r.FormValue("url")) })
	text("GET /dial", handleDial)
	mux.HandleFunc("GET /bytes", sendBytes)
	text("POST /bytes", func(r *http.Request) (string, error) {
		n, err := io.Copy(io.Discard, r.Body)
		return strconv.FormatInt(n, 10), err
	})
	mux.HandleFunc("GET /log", func(w http.ResponseWriter, _ *http.Request) { writeJSON(w, g.journalStatus()) })
	mux.HandleFunc("POST /log", func(w http.ResponseWriter, r *http.Request) {
		interval, err := time.ParseDuration(cmp.Or(r.FormValue("interval"), journalInterval.String()))
		if err != nil || interval <= 0 {
			http.Error(w, "interval must be a duration such as 10ms", http.StatusBadRequest)
			return
		}
		g.journal.start(interval)
		writeJSON(w, g.journalStatus())
	})
	mux.HandleFunc("DELETE /log", func(w http.ResponseWriter, _ *http.Request) {
		g.journal.stop()
		_ = os.Remove(journalMarker())
		writeJSON(w, g.journalStatus())
	})
	mux.HandleFunc("GET /log/lines", func(w http.ResponseWriter, r *http.Request) { http.ServeFile(w, r, journalPath()) })
	records.Register(mux, filepath.Join(stateDir, "records"))
	g.volumes.register(mux)
	return mux
}

type description struct {
	Hostname   string   `json:"hostname"`
	InstanceID string   `json:"instance_id"`
	BootID     string   `json:"boot_id"`
	UptimeMS   int64    `json:"uptime_ms"`
	Generation int64    `json:"generation"`
	UserData   string   `json:"user_data"`
	Addresses  []string `json:"addresses"`
	RootBytes  uint64   `json:"root_bytes"`
	CPUs       int      `json:"cpus"`
	MemoryKiB  int64    `json:"memory_kib"`
}

func (g *guest) describe() description {
	return description{
		Hostname: hostname(), InstanceID: g.identity.instance(), BootID: bootID(), UptimeMS: uptime().Milliseconds(),
		Generation: g.identity.current().Generation, UserData: g.identity.firstBootState(), Addresses: addresses(),
		RootBytes: fileSystemBytes("/"), CPUs: onlineCPUs(), MemoryKiB: memoryKiB(),
	}
}

type journalStatus struct {
	On    bool   `json:"on"`
	Last  int64  `json:"last"`
	Error string `json:"error"`
}

func (g *guest) journalStatus() journalStatus {
	on, last, err := g.journal.status()
	s := journalStatus{On: on, Last: last}
	if err != nil {
		s.Error = err.Error()
	}
	return s
}

// addresses returns the guest's addresses in CIDR notation, except loopback and IPv6 link-local
// ones.
func addresses() []string {
	list := []string{}
	all, _ := net.InterfaceAddrs()
	for _, address := range all {
		prefix, ok := address.(*net.IPNet)
		if !ok || prefix.IP.IsLoopback() {
			continue
		}
		if prefix.IP.To4() != nil || prefix.IP.IsGlobalUnicast() {
			list = append(list, prefix.String())
		}
	}
	return list
}

// fetchURL fetches a URL from inside the machine.
func fetchURL(ctx context.Context, url string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return "", err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(io.LimitReader(response.Body, 64<<10))
	return response.Status + "\n" + string(body), err
}

// handleDial connects from the guest to "addr" using "proto" (tcp, udp or icmp), optionally sends
// "send", and returns the reply.
func handleDial(r *http.Request) (string, error) {
	timeout, err := time.ParseDuration(cmp.Or(r.FormValue("timeout"), "3s"))
	if err != nil {
		return "", err
	}
	ctx, cancel := context.WithTimeout(r.Context(), timeout)
	defer cancel()
	addr, send := r.FormValue("addr"), r.FormValue("send")
	switch proto := cmp.Or(r.FormValue("proto"), "tcp"); proto {
	case "icmp":
		seconds := strconv.Itoa(max(1, int(timeout.Seconds())))
		output, err := exec.CommandContext(ctx, "/bin/busybox", "ping", "-c", "1", "-W", seconds, "-w", seconds, addr).CombinedOutput()
		if err != nil {
			return "", fmt.Errorf("%w: %s", err, output)
		}
		return string(output), nil
	case "udp":
		send = cmp.Or(send, "freehold")
		fallthrough
	case "tcp":
		return exchange(ctx, proto, addr, send)
	default:
		return "", fmt.Errorf("proto %q must be tcp, udp or icmp", proto)
	}
}

// exchange connects and, unless send is empty, sends it and returns the reply.
func exchange(ctx context.Context, proto, addr, send string) (string, error) {
	connection, err := new(net.Dialer).DialContext(ctx, proto, addr)
	if err != nil {
		return "", err
	}
	defer connection.Close()
	if send == "" {
		return "connected from " + connection.LocalAddr().String(), nil
	}
	if deadline, ok := ctx.Deadline(); ok {
		_ = connection.SetDeadline(deadline)
	}
	if _, err := io.WriteString(connection, send); err != nil {
		return "", err
	}
	reply := make([]byte, 4096)
	n, err := connection.Read(reply)
	if n == 0 && errors.Is(err, io.EOF) {
		return "", errors.New("connection closed without a reply")
	}
	return string(reply[:n]), err
}

// sendBytes sends n zero bytes, for throughput tests.
func sendBytes(w http.ResponseWriter, r *http.Request) {
	n, err := strconv.ParseInt(r.FormValue("n"), 10, 64)
	if err != nil || n < 0 {
		http.Error(w, "n must be a non-negative integer", http.StatusBadRequest)
		return
	}
	w.Header().Set("Content-Length", strconv.FormatInt(n, 10))
	zeros := make([]byte, 64<<10)
	for n > 0 {
		sent, err := w.Write(zeros[:min(n, int64(len(zeros)))])
		if err != nil {
			return
		}
		n -= int64(sent)
	}
}

// echoConnections is a TCP echo server, for testing whether a connection survives a change.
func echoConnections(listener net.Listener) {
	for {
		connection, err := listener.Accept()
		if err != nil {
			return
		}
		go func() {
			defer connection.Close()
			_, _ = io.Copy(connection, connection)
		}()
	}
}

func echoPackets(packets net.PacketConn) {
	packet := make([]byte, 64<<10)
	for {
		n, from, err := packets.ReadFrom(packet)
		if err != nil {
			return
		}
		_, _ = packets.WriteTo(packet[:n], from)
	}
}

func writeJSON(w http.ResponseWriter, v any) {
	w.Header().Set("Content-Type", "application/json")
	encoder := json.NewEncoder(w)
	encoder.SetIndent("", "  ")
	_ = encoder.Encode(v)
}
