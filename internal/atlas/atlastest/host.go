package atlastest

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/extent"
)

// Host is a simulated metald. It is an [http.Handler] and, with fault injection, an
// [http.RoundTripper]. It serves no console; see [Host.Handle].
type Host struct {
	Name         string
	Registration atlasv1.Registration

	region    *Region
	mux       *http.ServeMux
	startedAt time.Time

	capacity            atlasv1.Allocation
	features            atlasv1.HostFeatures
	vms                 map[string]*machine
	volumes             map[string]*volume
	migrations, sources map[string]*migration // to and from this host
	fences              map[string]fence      // by the path of the read that sets them
	lastSync            []byte
	mutations           []string
	down                bool
	lose                int
	intercept           func(*http.Request) Fault
	occupied            []netip.Addr
	migrationFault      *metalv1.Fault
	faults              []metalv1.Fault
	silentPeers         []string
	listeners           metalv1.Listeners
	balancers           []metalv1.LoadBalancer
	unhealthy           []netip.Addr
	recoveryFault       *metalv1.Fault
	launchFault         *metalv1.Fault
	keys                map[keyID]metalv1.StorageKeySpec
	storageAddress      netip.Addr
	storageFault        string
	power               Power
	cutFromCeph         bool
	recordFormat        int
	version             string
	callerID            string
	credentials         *metalv1.HostCredentials
	sessions            map[keyID]*session
}

// Fault is what happens to a request.
type Fault int

// Faults.
const (
	NoFault      Fault = iota
	LoseRequest        // the call fails and the host does not see it
	LoseResponse       // the host handles the call, which then fails
	Hang               // the call blocks until its context is done, and the host does not see it
	CutStream          // the connection breaks in the first extent of an uploaded disk, or halfway through any other response
	StallStream        // like CutStream, but the transfer blocks until its context is done
)

// lock locks the region and does the work that is due: it advances all migrations and reconciles this
// host's VMs. If the region has shared disks, it does so for all hosts, and again when it unlocks.
func (h *Host) lock() (unlock func()) {
	h.region.mu.Lock()
	h.region.active = slices.DeleteFunc(h.region.active, (*migration).advance)
	h.work()
	h.region.runGuests()
	return func() {
		defer h.region.mu.Unlock()
		h.region.runGuests()
	}
}

func (h *Host) work() {
	if h.halted() {
		return
	}
	for _, m := range h.vms {
		h.moveDisk(m)
		h.reconcile(m)
		h.expireExports(m)
	}
	h.reconcileVolumes()
}

// SetDown makes the host unreachable for the server and for other hosts. Its guests keep running.
func (h *Host) SetDown(down bool) {
	defer h.lock()()
	h.down = down
}

// SetVersion changes the version of metald that the host reports.
func (h *Host) SetVersion(version string) {
	defer h.lock()()
	h.version = version
}

// SetRenewalError makes the host report that it cannot renew its certificate.
func (h *Host) SetRenewalError(message string) {
	defer h.lock()()
	h.credentials = &metalv1.HostCredentials{RenewalError: message}
}

// SetCapacity changes what the host offers.
func (h *Host) SetCapacity(capacity atlasv1.Allocation) {
	defer h.lock()()
	h.capacity = capacity
}

// LoseResponses makes the next n mutations fail after the host has handled them.
func (h *Host) LoseResponses(n int) {
	defer h.lock()()
	h.lose = n
}

// Intercept makes f decide the fate of each request while the host is up. f may block, may be
// called concurrently, and may be nil.
func (h *Host) Intercept(f func(*http.Request) Fault) {
	defer h.lock()()
	h.intercept = f
}

// Handle adds a route, such as "GET /v1/vms/{id}/console". The handler may call the methods of h.
func (h *Host) Handle(pattern string, handler http.HandlerFunc) { h.mux.Handle(pattern, handler) }

// Mutations returns the requests that the host has received since the last call, other than reads
// and syncs, in the form "PUT /v1/vms/ID/power".
func (h *Host) Mutations() (requests []string) {
	defer h.lock()()
	requests, h.mutations = h.mutations, nil
	return requests
}

// LastSync returns the last configuration that the host has received.
func (h *Host) LastSync() metalv1.Sync {
	defer h.lock()()
	return h.synced()
}

func (h *Host) synced() (s metalv1.Sync) {
	_ = json.Unmarshal(h.lastSync, &s) // it is empty before the first sync
	return s
}

// Client returns a client for the host.
func (h *Host) Client() *metal.Client {
	return metal.New("https://"+h.Name, &http.Client{Transport: h})
}

func isMutation(req *http.Request) bool {
	return req.Method != http.MethodGet && req.URL.Path != "/v1/sync"
}

func (h *Host) faultOf(req *http.Request) Fault {
	if h == nil {
		return LoseRequest
	}
	h.region.mu.Lock()
	fault, intercept := NoFault, h.intercept
	if h.power == Frozen {
		fault = Hang
	} else if h.unreachable() {
		fault = LoseRequest
	} else if h.lose > 0 && isMutation(req) {
		h.lose--
		fault = LoseResponse
	}
	h.region.mu.Unlock()
	if fault == NoFault && intercept != nil {
		return intercept(req)
	}
	return fault
}

// RoundTrip implements [http.RoundTripper].
func (h *Host) RoundTrip(req *http.Request) (*http.Response, error) {
	if req.Body != nil {
		defer req.Body.Close()
	}
	fault := h.faultOf(req)
	if fault == Hang {
		<-req.Context().Done()
	}
	if err := req.Context().Err(); err != nil {
		return nil, err
	}
	if fault == LoseRequest {
		return nil, errors.New("connection refused")
	}
	w := httptest.NewRecorder()
	served := *req // a copy, because the mux modifies the request
	if served.Body == nil {
		served.Body = http.NoBody
	}
	breaks := fault == CutStream || fault == StallStream
	breaksUpload := breaks && req.Header.Get("Content-Type") == "application/octet-stream"
	cut := func(r io.Reader, n int) io.ReadCloser {
		return io.NopCloser(io.MultiReader(io.LimitReader(r, int64(n)), brokenStream{req, fault}))
	}
	if breaksUpload {
		served.Body = cut(served.Body, extent.BlockSize)
	}
	h.ServeHTTP(w, &served)
	if fault == LoseResponse || breaksUpload {
		return nil, errReset
	}
	resp := w.Result()
	if breaks {
		resp.Body = cut(resp.Body, w.Body.Len()/2)
	}
	return resp, nil
}

var errReset = errors.New("connection reset by peer")

// brokenStream is the part of a body that never arrives.
type brokenStream struct {
	req   *http.Request
	fault Fault
}

func (b brokenStream) Read([]byte) (int, error) {
	if b.fault == StallStream {
		<-b.req.Context().Done()
	}
	return 0, cmp.Or(b.req.Context().Err(), errReset)
}

// ServeHTTP implements [http.Handler].
func (h *Host) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	if isMutation(req) {
		h.region.mu.Lock()
		h.mutations = append(h.mutations, req.Method+" "+req.URL.Path)
		h.region.mu.Unlock()
	}
	if !h.checkFence(req) {
		WriteError(w, metalv1.CodeStaleFence, "the request is out of date")
		return
	}
	h.mux.ServeHTTP(w, req)
}

type fence struct {
	value  string
	usedAt time.Time
}

// checkFence applies the rules of [metalv1.FenceHeader] to req, and reports whether it may proceed.
func (h *Host) checkFence(req *http.Request) bool {
	value, subject := req.Header.Get(metalv1.FenceHeader), "/v1/host"
	if rest, ok := strings.CutPrefix(req.URL.Path, "/v1/vms/"); ok {
		id, _, _ := strings.Cut(rest, "/")
		subject = "/v1/vms/" + id
	} else if rest, ok := strings.CutPrefix(req.URL.Path, "/v1/volumes/"); ok {
		id, _, _ := strings.Cut(rest, "/")
		subject = "/v1/volumes/" + id
	} else if rest, ok := strings.CutPrefix(req.URL.Path, "/v1/storage-pools/"); ok {
		pool, _, _ := strings.Cut(rest, "/")
		subject = "/v1/storage-pools/" + pool + "/keys"
	} else if req.URL.Path != subject && req.URL.Path != "/v1/sync" {
		return true
	}
	isRead := req.Method == http.MethodGet
	if value == "" || (isRead && req.URL.Path != subject) {
		return true
	}
	h.region.mu.Lock()
	defer h.region.mu.Unlock()
	current := h.fences[subject]
	if !isRead && (current.value != value || time.Since(current.usedAt) >= metalv1.FenceLifetime) {
		return false
	}
	h.fences[subject] = fence{value, time.Now()}
	return true
}

// Delay makes the next request that matches fail without reaching the host. deliver hands it to the
// host after all, and returns the status of the response, or 0 if none has matched. It uses Intercept.
func (h *Host) Delay(method, pathSuffix string) (deliver func() int) {
	var delayed atomic.Pointer[http.Request]
	h.Intercept(func(req *http.Request) Fault {
		matches := req.Method == method && strings.HasSuffix(req.URL.Path, pathSuffix)
		if matches && delayed.CompareAndSwap(nil, req.Clone(context.WithoutCancel(req.Context()))) {
			return LoseRequest
		}
		return NoFault
	})
	return func() int {
		req := delayed.Load()
		if req == nil {
			return 0
		}
		w := httptest.NewRecorder()
		h.ServeHTTP(w, req)
		return w.Code
	}
}

func faultf(code, format string, args ...any) *metalv1.Fault {
	return &metalv1.Fault{Code: code, Message: fmt.Sprintf(format, args...)}
}

// WriteJSON writes a response.
func WriteJSON(w http.ResponseWriter, status int, body any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(body) // an error means that the client is gone
}

// WriteError writes the error response for a code such as [metalv1.CodeNotFound].
func WriteError(w http.ResponseWriter, code, message string) {
	status := http.StatusInternalServerError
	switch code {
	case metalv1.CodeInvalidRequest:
		status = http.StatusBadRequest
	case metalv1.CodeForbidden:
		status = http.StatusForbidden
	case metalv1.CodeNotFound:
		status = http.StatusNotFound
	case metalv1.CodeConflict, metalv1.CodeStaleFence, metalv1.CodeInsufficientCapacity, metalv1.CodeImageContentConflict:
		status = http.StatusConflict
	case metalv1.CodeUnavailable:
		status = http.StatusServiceUnavailable
	}
	WriteJSON(w, status, metalv1.Failure{Error: metalv1.FailureDetail{Code: code, Message: message, Retryable: status >= http.StatusInternalServerError}})
}

// none is the body of a request that has none.
type none struct{}

// handle adds a route whose handler runs with the region locked. The response is encoded afterward,
// so the slices and maps in it must never be modified.
func handle[In any](h *Host, pattern string, status int, f func(*http.Request, In) (any, *metalv1.Fault)) {
	h.Handle(pattern, func(w http.ResponseWriter, req *http.Request) {
		var in In
		if _, empty := any(in).(none); !empty {
			decoder := json.NewDecoder(req.Body)
			decoder.DisallowUnknownFields()
			if err := decoder.Decode(&in); err != nil {
				WriteError(w, metalv1.CodeInvalidRequest, err.Error())
				return
			}
		}
		unlock := h.lock()
		out, fault := f(req, in)
		unlock()
		if fault != nil {
			WriteError(w, fault.Code, fault.Message)
			return
		}
		WriteJSON(w, status, out)
	})
}

func (h *Host) route() {
	h.Handle("/", func(w http.ResponseWriter, _ *http.Request) { WriteError(w, metalv1.CodeNotFound, "no such route") })
	h.Handle("GET /health", func(w http.ResponseWriter, _ *http.Request) {
		WriteJSON(w, http.StatusOK, metalv1.Health{Status: "ok"})
	})
	h.Handle("POST /v1/sync", h.sync)
	h.Handle("GET /v1/host", h.report)
	handle(h, "GET /v1/region", http.StatusOK, func(*http.Request, none) (any, *metalv1.Fault) {
		last := h.synced()
		return metalv1.Region{WireGuardPeers: last.WireGuardPeers, Record: last.Record, NameZones: last.NameZones, LoadBalancers: last.LoadBalancers}, nil
	})
	h.routeVMs()
	h.routeVolumes()
	h.routeStorageKeys()
	h.routeExports()
	h.routeRestores()
	h.routeMigrations()
	h.routeFailover()
}

// maxBody is the size of the largest request that metald accepts.
const maxBody = 1 << 20

// sync stores the request body and responds with a report. It does not decode the body, because in a
// large region that would cost more than the work of the server under test.
func (h *Host) sync(w http.ResponseWriter, req *http.Request) {
	var body bytes.Buffer
	body.Grow(int(max(req.ContentLength, 0)) + bytes.MinRead)
	if n, err := body.ReadFrom(io.LimitReader(req.Body, maxBody+1)); err != nil || n > maxBody {
		WriteError(w, metalv1.CodeInvalidRequest, "the request body is incomplete or larger than 1 MiB")
		return
	}
	if !h.region.DiscardSyncs {
		unlock := h.lock()
		h.lastSync = body.Bytes()
		h.syncBalancers()
		unlock()
	}
	h.report(w, req)
}

// SetFaults sets the messages of the faults that the host reports about itself.
func (h *Host) SetFaults(messages ...string) {
	defer h.lock()()
	h.faults = nil
	for _, message := range messages {
		h.faults = append(h.faults, metalv1.Fault{Code: metalv1.CodeUnavailable, Message: message})
	}
}

// SetSilentPeers sets the peers that the host reports as silent.
func (h *Host) SetSilentPeers(names ...string) {
	defer h.lock()()
	h.silentPeers = names
}

// SetCaller makes the host report that requests come from the guest of the VM with the given ID. It refuses none of them.
func (h *Host) SetCaller(id string) {
	defer h.lock()()
	h.callerID = id
}

// SetListeners sets the addresses and ports that the host reports.
func (h *Host) SetListeners(l metalv1.Listeners) {
	defer h.lock()()
	h.listeners = l
}

func (h *Host) report(w http.ResponseWriter, _ *http.Request) {
	unlock := h.lock()
	versions := map[string]string{"metald": cmp.Or(h.version, "test"), metalv1.RecordFormatKey: strconv.Itoa(h.recordFormat)}
	report := metalv1.HostReport{
		Capacity:        metalv1.HostCapacity{Total: h.total(), Available: h.available(nil)},
		VirtualMachines: []metalv1.VMReport{},
		Host:            metalv1.HostInfo{Versions: versions, Uptime: time.Since(h.startedAt).Truncate(time.Second).String()},
		Volumes:         h.volumeViews(),
		Faults:          h.faults,
		Credentials:     h.credentials,
		SilentPeers:     h.silentPeers,
		Features:        h.reportedFeatures(),
		LoadBalancers:   h.balancerReports(),
		Listeners:       h.listeners,
	}
	for _, id := range slices.Sorted(maps.Keys(h.vms)) {
		m := h.vms[id]
		report.VirtualMachines = append(report.VirtualMachines, metalv1.VMReport{
			ID: id, Generation: m.generation, Observed: m.observed, ManifestSequence: m.manifest.Sequence,
		})
	}
	unlock()
	WriteJSON(w, http.StatusOK, report)
}

func (h *Host) total() metalv1.Capacity {
	c := h.capacity
	return metalv1.Capacity{CPUMillicores: c.CPUMillicores, MemoryMiB: c.MemoryMiB, StorageMiB: c.DiskMiB, VirtualMachineCount: c.VirtualMachines}
}

// available returns the free capacity. What the VM except holds counts as free; except may be nil.
func (h *Host) available(except *machine) metalv1.Capacity {
	c := h.total()
	for _, v := range h.volumes {
		c.StorageMiB = max(0, c.StorageMiB-v.hostMiB())
	}
	for _, m := range h.vms {
		if m.admitted && m != except {
			c.CPUMillicores = max(0, c.CPUMillicores-int64(m.spec.CPUMillicores))
			c.MemoryMiB = max(0, c.MemoryMiB-m.memoryMiB())
			c.StorageMiB = max(0, c.StorageMiB-m.hostMiB(m.spec.DiskMiB))
			c.VirtualMachineCount = max(0, c.VirtualMachineCount-1)
		}
	}
	return c
}

// hostMiB returns the space that a boot disk of the given size would take on the host of m.
func (m *machine) hostMiB(diskMiB int64) int64 {
	if m.spec.StoragePool != "" {
		return 0
	}
	return diskMiB
}

// fits checks that m can have the given amounts.
func (h *Host) fits(m *machine, memoryMiB, diskMiB int64) *metalv1.Fault {
	const format = "insufficient %s: %d MiB requested, %d MiB available; move the virtual machine to another host or free capacity"
	switch free := h.available(m); {
	case !m.admitted && free.VirtualMachineCount == 0:
		return faultf(metalv1.CodeInsufficientCapacity, "insufficient VM slots: 1 requested, 0 available")
	case memoryMiB > free.MemoryMiB:
		return faultf(metalv1.CodeInsufficientCapacity, format, "memory", memoryMiB, free.MemoryMiB)
	case diskMiB > free.StorageMiB:
		return faultf(metalv1.CodeInsufficientCapacity, format, "storage", diskMiB, free.StorageMiB)
	}
	return nil
}
