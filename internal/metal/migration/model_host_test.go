package migration

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"math"
	"reflect"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	metalclient "freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
)

const modelID, modelVM = "m", "vm"

var modelCompute = metalv1.Compute{CPUMillicores: 1000, MemoryMiB: 1024}

// host is the state of one host. Outside of a step it is immutable, and equal states have the same
// address.
type host struct {
	*records
	process vm.InstanceState
	boots   int
	// switching is set while an unfinished live migration keeps the guest paused.
	switching           bool
	disk, staged, image bool
	// top is the number of the source's top layer.
	top              int
	attached, routes bool
	daemon
}

// daemon is the state that a restart loses.
type daemon struct {
	linkDigest, seedDigest string
	lastAction             vm.Action
	// offer and phase are the source's live transfer.
	offer *offer
	phase livePhase
	// receiving is the state in which the destination started the Reconcile that is in ReceiveLive.
	receiving *host
}

type livePhase int

const (
	offered    livePhase = iota
	beginning            // begin is waiting for the VM controller
	mirroring            // the guest still runs
	switching            // the guest is paused
	loaded               // the destination's process has the whole guest
	committing           // commit is waiting for the VM controller
)

type offer struct{ begin, commit func(context.Context) error }

// request is a call of the destination. The zero value is no call.
type request struct {
	method            string
	attempt, sequence int
}

// reply is the result of a call. The zero value is a lost one.
type reply struct {
	ok         bool
	body, code string
	// layers has a bit for each layer that was sent.
	layers uint
}

func replyOf(body any, err error) reply {
	switch {
	case err == nil:
		data, _ := json.Marshal(body)
		return reply{ok: true, body: string(data)}
	case errors.Is(err, ErrNotFound), errors.Is(err, vm.ErrNotFound):
		return reply{code: metalv1.CodeNotFound}
	case errors.Is(err, vm.ErrConflict):
		return reply{code: metalv1.CodeConflict}
	case errors.Is(err, ErrPending):
		return reply{code: metalv1.CodeUnavailable}
	}
	return reply{code: metalv1.CodeInternal}
}

func (r reply) decode(into any) error {
	switch {
	case r.ok:
		return json.Unmarshal([]byte(r.body), into)
	case r.code == "":
		return ErrTransfer
	}
	retryable := r.code == metalv1.CodeUnavailable || r.code == metalv1.CodeInternal
	return &metalclient.Error{Code: r.code, Retryable: retryable}
}

// fault is a failure within one step of a host.
type fault string

const (
	noFault     fault = ""
	crash       fault = "the daemon crashes before it finishes"
	storeFull   fault = "an update of the store fails"
	diskFull    fault = "the disk is full"
	launchFails fault = "the launch fails"
	timeout     fault = "the clock has passed every timeout"
)

// input is everything that a step of one host depends on.
type input struct {
	name    string
	host    *host
	fault   fault
	request request
	// start is the state in which a call was made that has now returned reply.
	start *host
	reply reply
}

type output struct {
	host    *host
	request request
	reply   reply
}

// simulator runs the real code on one host at a time. It implements the code's dependencies.
type simulator struct {
	t           *testing.T
	store       *memoryStore
	source      *Source
	destination *Destination
	hosts       map[host]*host
	offers      map[string]*offer
	results     map[input]output
	// The current step.
	in  input
	out output
	h   host
	now time.Time
}

func newSimulator(t *testing.T) *simulator {
	s := &simulator{t: t, hosts: map[host]*host{}, offers: map[string]*offer{}, results: map[input]output{}}
	s.store = &memoryStore{host: &s.h, interned: map[string]*records{}, decoded: map[string]any{}}
	now, logger := func() time.Time { return s.now }, slog.New(slog.DiscardHandler)
	s.source = NewSource(SourceConfig{
		Store: s.store, Sender: s, ExportDisk: s.exportDisk, ExportImage: s.Export, CancelLive: s.cancelLive, Now: now, Logger: logger,
		ReclaimState: func(context.Context, string) error { return nil },
		DiskFault:    func() error { return nil },
		CheckGrant:   func(store.Reader, string, token.MigrationGrant) error { return nil },
	})
	s.destination = NewDestination(DestinationConfig{
		Store: s.store, Host: s, Disks: s, Images: s, Now: now, Logger: logger,
		Peer:           func(_ string, r Request) Peer { return modelPeer{s, r.Attempt} },
		CheckHardware:  func(context.Context, vm.Hardware, bool) error { return nil },
		CheckConnected: func(int, []metalv1.BridgedNIC) error { return nil },
		CheckBridges:   func([]metalv1.BridgedNIC) error { return nil },
		CheckNetwork:   func(metalv1.NetworkSpec) error { return nil },
	})
	return s
}

func (s *simulator) intern(h host) *host {
	p := s.hosts[h]
	if p == nil {
		p = new(h)
		s.hosts[h] = p
	}
	return p
}

// change returns the state that f makes of h.
func (s *simulator) change(h *host, f func(*host)) *host {
	changed := *h
	f(&changed)
	return s.intern(changed)
}

// step runs f on a copy of the host. Results are cached, so f must depend on nothing but in.
func (s *simulator) step(in input, f func(context.Context)) output {
	if out, ok := s.results[in]; ok {
		return out
	}
	s.in, s.out, s.h, s.now = in, output{}, *in.host, modelNow
	s.store.failures, s.store.committed = 0, nil
	f(s.t.Context())
	if in.fault == crash {
		s.h.daemon = daemon{}
	}
	s.out.host = s.intern(s.h)
	s.results[in] = s.out
	return s.out
}

// inject makes the step's fault take effect.
func (s *simulator) inject() {
	switch s.in.fault {
	case crash:
		s.store.failures = math.MaxInt
	case storeFull:
		s.store.failures = 1
	case timeout:
		s.now = modelNow.Add(lease + stepTimeout)
	}
}

func (s *simulator) must(err error) {
	if err != nil {
		s.t.Fatalf("%s: %v", s.in.name, err)
	}
}

func (s *simulator) emptyHost() *host {
	return s.intern(host{records: s.store.intern(&memoryTx{objects: map[string]*store.Object{}}), process: vm.Absent})
}

// hostWithVM returns a host whose VM has reached the power state.
func (s *simulator) hostWithVM(power metalv1.PowerState) *host {
	h := s.step(input{name: "create the VM", host: s.emptyHost()}, func(ctx context.Context) {
		file := &metalv1.ImageSource{URL: "https://images.example/file", SHA256: strings.Repeat("a", 64)}
		_, err := vm.NewManager(vm.ManagerConfig{Store: s.store, Architecture: "amd64"}).Create(ctx, modelVM, metalv1.VMSpec{
			Compute: modelCompute, DiskMiB: 1024, Power: power,
			Image: metalv1.ImageSpec{Ref: "debian@1", Architecture: "amd64", Boot: metalv1.BootKernel, RootFS: file, Kernel: file},
		})
		s.must(err)
		s.h.image = true
	}).host
	for range 32 {
		h = s.control(h, noFault)
	}
	return h
}

// control takes one step of the VM controller.
func (s *simulator) control(h *host, f fault) *host {
	if h.vm == nil {
		return h
	}
	return s.step(input{name: "control", host: h, fault: f}, func(ctx context.Context) {
		r := *h.vm
		obs := vm.Observation{
			Instance: vm.Instance{State: h.process, Compute: modelCompute, StartedAt: time.Unix(int64(h.boots)*60, 0)},
			Image:    &image.Files{}, ImagePinned: true, SeedDigest: h.seedDigest, LastAction: h.lastAction,
		}
		if h.disk {
			obs.Disk = &vm.Disk{Bytes: r.Spec.DiskMiB << 20}
		}
		if h.linkDigest == vm.NetworkDigest(&r) {
			obs.Link = &network.Link{}
		}
		step := vm.Decide(&r, obs, modelNow)
		r.Status, s.h.lastAction = step.Status, vm.DoNothing
		switch {
		case f == launchFails && step.Action == vm.DoLaunch:
			r.Status = vm.StatusAfterFailure(&r, obs, step.Action, errors.New(string(f)), modelNow)
		case f != crash:
			s.perform(step.Action, &r)
		}
		if step.Action != vm.DoRemoveRecord && reflect.DeepEqual(r.Status, h.vm.Status) {
			return
		}
		s.must(s.store.Update(ctx, func(tx store.Tx) error {
			if step.Action == vm.DoRemoveRecord && f != crash {
				return vm.Finalize(tx, &r)
			}
			return vm.Records.Update(tx, &r)
		}))
	}).host
}

// perform applies an action to the host. The guest ignores the power button, which is the worst case.
func (s *simulator) perform(a vm.Action, r *vm.Record) {
	h := &s.h
	switch a {
	case vm.DoNothing, vm.DoPowerButton, vm.DoRemoveRecord:
	case vm.DoAdmit:
		r.Status.Checkpoint.Admitted = true
	case vm.DoCreateDisk:
		h.disk = true
	case vm.DoAttach:
		h.attached, h.routes, h.linkDigest = true, !r.Spec.Hold().Standby(), vm.NetworkDigest(r)
	case vm.DoDetach, vm.DoRemoveNetwork:
		h.attached, h.routes, h.linkDigest, h.lastAction = false, false, "", a
	case vm.DoLaunch:
		h.process, h.seedDigest, r.Status.Checkpoint.Hardware = vm.Paused, vm.GuestDataOf(r, 0).Digest(), &vm.Hardware{}
		h.boots++
		switch r.Spec.Hold() {
		case vm.HoldNone:
			h.process = vm.Running
		case vm.HoldIncoming:
			h.process = vm.Incoming
		}
	case vm.DoUpdateGuest:
		h.seedDigest = vm.GuestDataOf(r, 0).Digest()
	case vm.DoPause:
		h.process = vm.Paused
	case vm.DoResume:
		if !h.switching {
			h.process = vm.Running
		}
	case vm.DoKill:
		h.kill()
	case vm.DoRemoveRuntime:
		h.kill()
		h.lastAction = a
	case vm.DoRemoveDisk:
		h.disk, h.staged, h.boots, h.seedDigest, h.lastAction = false, false, 0, "", a
	default:
		s.t.Fatalf("the model cannot %s", a)
	}
}

func (h *host) kill()        { h.process, h.switching = vm.Absent, false }
func (h *host) restart()     { h.daemon = daemon{} }
func (h *host) endTransfer() { h.offer, h.phase = nil, offered }

// reconcileSource runs Source.Reconcile.
func (s *simulator) reconcileSource(h *host, f fault) *host {
	return s.step(input{name: "reconcile the source", host: h, fault: f}, func(ctx context.Context) {
		s.source.contacts.Clear()
		if f == timeout {
			s.source.contacts.Store(modelID, modelNow)
		}
		s.inject()
		_, _ = s.source.Reconcile(ctx, modelID) // retried by the next step
	}).host
}

// serve delivers a request to the source.
func (s *simulator) serve(h *host, req request, f fault) output {
	return s.step(input{name: "serve", host: h, request: req, fault: f}, func(ctx context.Context) {
		s.inject()
		ref := Ref{ID: modelID, VM: modelVM, Destination: "destination", Attempt: req.attempt}
		var r reply
		switch req.method {
		case "Lock":
			r = replyOf(s.source.Lock(ctx, ref, metalv1.SourceLock{}))
		case "Snapshot":
			r = replyOf(s.source.Snapshot(ctx, ref, req.sequence))
		case "Stop":
			r = replyOf(s.source.Stop(ctx, ref, req.sequence))
		case "Start":
			r = replyOf(nil, s.source.Start(ctx, ref))
		case "Destroy":
			r = replyOf(nil, s.source.Destroy(ctx, ref))
		case "Unlock":
			r = replyOf(nil, s.source.Unlock(ctx, ref))
		case "Files", "Live":
			r = replyOf(s.source.Stream(ctx, ref, metalv1.StreamRequest{Sequence: req.sequence, Live: req.method == "Live"}))
		}
		r.layers = s.out.reply.layers
		s.out.reply = r
	})
}

// callback runs begin or commit of the live transfer. Each updates the store and may then wait for the
// VM controller. To continue after that wait, the update is replayed in state from and discarded.
func (s *simulator) callback(h *host, f fault) output {
	return s.step(input{name: "callback", host: h, fault: f}, func(ctx context.Context) {
		call, from := h.offer.begin, Locked
		if h.phase >= loaded {
			call, from = h.offer.commit, Sending
		}
		if h.phase == beginning || h.phase == committing {
			s.must(s.store.Update(ctx, func(tx store.Tx) error {
				r, err := SourceRecords.Get(tx, modelID)
				if err != nil {
					return err
				}
				r.Status.State = from
				return SourceRecords.Update(tx, r)
			}))
			s.store.committed = func() { s.h = *h }
		}
		s.inject()
		s.out.reply = replyOf(nil, call(ctx))
		if s.store.committed != nil {
			s.h = *h
		}
	})
}

// reconcile runs Destination.Reconcile up to its call to the source, if it makes one.
func (s *simulator) reconcile(h *host, f fault) output {
	return s.step(input{name: "reconcile", host: h, fault: f}, func(ctx context.Context) {
		s.inject()
		_, _ = s.destination.Reconcile(ctx, modelID) // retried by the next step
		if s.out.request.method != "" {
			s.h = *s.out.host
		}
	})
}

// resume replays the Reconcile that began in state start, and continues it in state h once its call
// has returned r.
func (s *simulator) resume(start, h *host, r reply, f fault) *host {
	return s.step(input{name: "resume", host: h, start: start, reply: r, fault: f}, func(ctx context.Context) {
		s.h = *start
		_, _ = s.destination.Reconcile(ctx, modelID) // retried by the next step
		s.h.receiving = nil
	}).host
}

// modelPeer is the destination's side of the network. A Reconcile makes at most one call.
type modelPeer struct {
	s       *simulator
	attempt int
}

func (p modelPeer) call(method string, sequence int, into any) error {
	s := p.s
	if s.out.request.method != "" {
		s.t.Fatalf("one step called both %s and %s", s.out.request.method, method)
	}
	s.out.request, s.out.host = request{method, p.attempt, sequence}, new(s.h)
	if s.in.start != nil {
		s.h = *s.in.host
		s.inject()
	} else {
		s.store.failures = math.MaxInt // the rest of this Reconcile is discarded
	}
	return s.in.reply.decode(into)
}

func (p modelPeer) Lock(context.Context, metalv1.SourceLock) (*metalv1.SourceVM, error) {
	out := &metalv1.SourceVM{}
	return out, p.call("Lock", 0, out)
}

func (p modelPeer) Snapshot(_ context.Context, received int) (*metalv1.SourceSnapshot, error) {
	out := &metalv1.SourceSnapshot{}
	return out, p.call("Snapshot", received, out)
}

func (p modelPeer) Stop(_ context.Context, received int) (*metalv1.SourceSnapshot, error) {
	out := &metalv1.SourceSnapshot{}
	return out, p.call("Stop", received, out)
}

func (p modelPeer) Start(context.Context) error   { return p.call("Start", 0, new(any)) }
func (p modelPeer) Destroy(context.Context) error { return p.call("Destroy", 0, new(any)) }
func (p modelPeer) Unlock(context.Context) error  { return p.call("Unlock", 0, new(any)) }

func (p modelPeer) ReceiveFiles(_ context.Context, req metalv1.StreamRequest, _ []metalv1.SourceFile, _ string, _ func(string, int64) error) error {
	return p.call("Files", req.Sequence, new(any))
}

func (p modelPeer) ReceiveLive(_ context.Context, req metalv1.StreamRequest, _ func(int64, int64)) (time.Duration, error) {
	return 0, p.call("Live", req.Sequence, new(any))
}

// Describe makes the first layer large, so that a migration copies two snapshots of the running guest.
func (*simulator) Describe(paths []string) (out metalv1.SourceSnapshot, _ error) {
	for _, path := range paths {
		out.Files = append(out.Files, metalv1.SourceFile{Name: path})
		if path == "0" {
			out.SizeBytes = 2 * smallSnapshot
		}
	}
	return out, nil
}

func (s *simulator) OfferFiles(_ Ref, _ metalv1.StreamRequest, paths []string) metalv1.Stream {
	s.h.endTransfer()
	for _, path := range paths {
		if layer, err := strconv.Atoi(path); err == nil {
			s.out.reply.layers |= 1 << layer
		}
	}
	return metalv1.Stream{}
}

func (s *simulator) OfferLive(_ Ref, _ metalv1.StreamRequest, begin, commit func(context.Context) error) metalv1.Stream {
	record := s.h.objects[SourceRecords.Kind.Name+"/"+modelID] // all that the callbacks capture
	key := string(record.Spec) + string(record.Status)
	if s.offers[key] == nil {
		s.offers[key] = &offer{begin, commit}
	}
	s.h.offer, s.h.phase = s.offers[key], offered
	return metalv1.Stream{}
}

func (s *simulator) Active(string) bool { return s.h.offer != nil }
func (s *simulator) Cancel(string)      { s.h.endTransfer() }

func (s *simulator) cancelLive(context.Context, string) error {
	if s.h.switching {
		s.h.process, s.h.switching = vm.Running, false
	}
	return nil
}

func (s *simulator) exportDisk(_ context.Context, _ string, seal bool) (layers, others []string, err error) {
	if s.in.fault == diskFull && seal {
		return nil, nil, syscall.ENOSPC
	}
	for layer := range s.h.top + 1 {
		layers = append(layers, strconv.Itoa(layer))
	}
	if seal {
		s.h.top++
	}
	return layers, nil, nil
}

func (s *simulator) Stage(context.Context, string, int64) (string, error) {
	if s.in.fault == diskFull {
		return "", syscall.ENOSPC
	}
	s.h.staged = true
	return "", nil
}

func (s *simulator) Install(context.Context, string, image.Files, bool) error {
	if s.in.fault == diskFull {
		return syscall.ENOSPC
	}
	s.h.disk, s.h.staged = true, false
	return nil
}

func (*simulator) Check(metalv1.ImageSpec) error { return nil }

func (s *simulator) Export(metalv1.ImageSpec) []string {
	if !s.h.image {
		return nil
	}
	return []string{"image"}
}

func (s *simulator) Import(metalv1.ImageSpec, string, string) error {
	s.h.image = true
	return nil
}

func (*simulator) Ensure(context.Context, metalv1.ImageSpec, string) (image.Files, error) {
	return image.Files{}, nil
}

func (*simulator) Total(context.Context) (metalv1.Capacity, error) {
	return metalv1.Capacity{MemoryMiB: 1024, StorageMiB: 1024, VirtualMachineCount: 1}, nil
}
