package vms

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"time"

	"github.com/coder/websocket"
	"github.com/danielgtaylor/huma/v2"
	"golang.org/x/net/http/httpguts"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	vmPath = "/api/v1/virtual-machines/{name}"
	// consoleTimeout is shorter than the timeout of package client, so that users see the cause.
	consoleTimeout = 25 * time.Second
	// A console is closed within these intervals if its user loses access or stops responding.
	reauthorizeInterval, pingInterval = 5 * time.Second, 30 * time.Second
)

// Routes configures [Register].
type Routes struct {
	Store   store.Store
	Connect atlas.Connect
	Signer  metal.Signer
}

type routes struct {
	Routes
	api *rest.API
}

// Register adds the console, log and usage routes.
func Register(api *rest.API, cfg Routes) {
	s := &routes{cfg, api}
	tags := []string{"Virtual machines"}
	rest.Register(api, rest.Operation{
		Method: http.MethodGet, Path: vmPath + "/usage", ID: "get-virtual-machine-usage", Access: rest.View, Tags: tags,
		Summary:     "Get the resource usage of a virtual machine",
		Description: "Queries the VM's host. Counters can reset whenever the VM starts or moves. A VM without a process is a conflict.",
	}, s.usage)
	rest.Register(api, rest.Operation{
		Method: http.MethodGet, Path: vmPath + "/logs", ID: "get-virtual-machine-logs", Access: rest.Edit, Tags: tags,
		Summary:     "Read the serial output of a virtual machine",
		Description: "Returns a page of the output on the VM's current host. It needs the same role as the console, whose sessions it contains.",
	}, s.log)
	api.Handle(rest.Operation{
		Method: http.MethodGet, Path: vmPath + "/console", ID: "open-console", Access: rest.Edit, Tags: tags,
		Status: http.StatusSwitchingProtocols, Summary: "Open the console of a virtual machine",
		Description: `Upgrades to a WebSocket. Binary messages carry terminal data in both directions. To resize the terminal, send a text message such as {"resize":{"cols":80,"rows":24}}. Every console is audited.`,
	}, http.HandlerFunc(s.console))
	doc := api.OpenAPI().Paths[vmPath+"/console"].Get
	doc.Parameters[0].Description = "The name of the virtual machine."
	doc.Parameters = append(doc.Parameters, &huma.Param{
		Name: "mode", In: "query", Description: "tty attaches to the serial console. ssh opens a new root shell. exec carries an SSH connection that is logged in as root. vnc carries the display as RFB.",
		Schema: &huma.Schema{Type: "string", Enum: []any{metalv1.ConsoleTTY, metalv1.ConsoleSSH, metalv1.ConsoleExec, metalv1.ConsoleVNC}, Default: metalv1.ConsoleTTY},
	})
	doc.Responses["101"] = &huma.Response{Description: "The connection was upgraded to a WebSocket."}
}

// locate returns a VM and its host, or an API error if the VM has no reachable host.
func locate(r store.Reader, name string) (*atlas.VM, *atlas.Host, error) {
	vm, err := atlas.VMs.Get(r, name)
	if err != nil {
		return nil, nil, fmt.Errorf("virtual machine %q: %w", resource.Truncate(name), err)
	}
	if vm.Status.ID == "" {
		return nil, nil, rest.Conflict("virtual machine %q is not on a host yet", name)
	}
	switch host, err := atlas.Lookup(r, atlas.Hosts, vm.Status.Host); {
	case err != nil:
		return nil, nil, err
	case host == nil:
		return nil, nil, rest.Conflict("virtual machine %q is lost: host %s was removed", name, vm.Status.Host)
	case !atlas.HostResponds(host):
		return nil, nil, rest.Unavailable("host %s is unreachable", host.Name)
	default:
		return vm, host, nil
	}
}

// find calls locate in its own transaction.
func (s *routes) find(ctx context.Context, name string) (vm *atlas.VM, host *atlas.Host, err error) {
	err = s.Store.View(ctx, func(r store.Reader) (err error) {
		vm, host, err = locate(r, name)
		return err
	})
	return vm, host, err
}

func hostProblem(host *atlas.Host, err error) error {
	if rejection, ok := errors.AsType[*metal.Error](err); ok && (rejection.Code == metalv1.CodeNotFound || rejection.Code == metalv1.CodeConflict) {
		return rest.Conflict("host %s: %s", host.Name, rejection.Message)
	}
	return rest.Unavailable("host %s: %s", host.Name, err)
}

type usageInput struct {
	Name string `path:"name" doc:"The name of the virtual machine."`
}

type usageOutput struct{ Body *metalv1.Usage }

func (s *routes) usage(ctx context.Context, in *usageInput) (*usageOutput, error) {
	vm, host, err := s.find(ctx, in.Name)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, hostTimeout)
	defer cancel()
	usage, err := s.Connect(host).GetUsage(ctx, vm.Status.ID)
	if err != nil {
		return nil, hostProblem(host, err)
	}
	if usage == nil {
		return nil, rest.Conflict("virtual machine %q is not running", in.Name)
	}
	return &usageOutput{usage}, nil
}

func (s *routes) console(w http.ResponseWriter, r *http.Request) {
	guest, err := s.openConsole(r)
	if err != nil {
		s.api.Fail(w, r, err)
		return
	}
	defer func() { _ = guest.CloseNow() }()
	user, err := websocket.Accept(w, r, nil) // hijacking lifts the server's deadlines
	if err != nil {
		return // Accept has responded
	}
	user.SetReadLimit(1 << 20)

	// Canceling a read would drop its connection without a close frame. So the pumps ignore the
	// cancellation of the request, and stop when their connections are closed below.
	ctx, cancel := context.WithCancel(context.WithoutCancel(r.Context()))
	var wg sync.WaitGroup
	ended := make(chan error, 3)
	wg.Go(func() { ended <- pump(ctx, guest, user) })
	wg.Go(func() { ended <- pump(ctx, user, guest) })
	wg.Go(func() { ended <- keepAlive(ctx, user) })
	reason := s.awaitEnd(r, ended)
	var closing sync.WaitGroup
	closing.Go(func() { _ = guest.Close(websocket.StatusNormalClosure, "") })
	_ = user.Close(reason.Code, reason.Reason)
	closing.Wait()
	cancel()
	wg.Wait()
}

// openConsole audits the request and connects to the host.
func (s *routes) openConsole(r *http.Request) (*websocket.Conn, error) {
	mode := cmp.Or(metalv1.ConsoleMode(r.URL.Query().Get("mode")), metalv1.ConsoleTTY)
	if !mode.Valid() {
		return nil, rest.Invalid(rest.Cause{Field: "mode", Message: "must be exec, vnc, tty or ssh"})
	}
	if r.ProtoMajor != 1 || !httpguts.HeaderValuesContainsToken(r.Header["Upgrade"], "websocket") {
		return nil, rest.BadRequest("the console requires a WebSocket upgrade over HTTP/1.1; a proxy must pass on the Upgrade and Connection headers")
	}
	ctx, cancel := context.WithTimeout(r.Context(), consoleTimeout)
	defer cancel()
	var (
		vm   *atlas.VM
		host *atlas.Host
		user = rest.CallerName(ctx)
	)
	err := s.Store.Update(ctx, func(tx store.Tx) (err error) {
		if vm, host, err = locate(tx, r.PathValue("name")); err != nil {
			return err
		}
		entry := audit.NewEntry(ctx, user)
		entry.Time = time.Now().UTC()
		entry.Action = "open-" + string(mode) + "-console"
		entry.Kind = atlas.VMs.Kind.Name
		entry.Name = vm.Name
		entry.UID = vm.UID
		return audit.Append(tx, entry)
	})
	if err != nil {
		return nil, err
	}
	token, err := s.Signer.ConsoleToken(vm.Status.ID, string(mode), user)
	if err != nil {
		return nil, fmt.Errorf("sign the console token: %w", err)
	}
	conn, err := s.Connect(host).OpenConsole(ctx, vm.Status.ID, mode, token)
	if err != nil {
		return nil, hostProblem(host, err)
	}
	return conn, nil
}

// awaitEnd waits until a console must be closed, and returns the close frame for the user.
func (s *routes) awaitEnd(r *http.Request, ended <-chan error) websocket.CloseError {
	tick := time.NewTicker(reauthorizeInterval)
	defer tick.Stop()
	for {
		select {
		case err := <-ended:
			if closed, ok := errors.AsType[websocket.CloseError](err); ok {
				return closed
			}
			return websocket.CloseError{Code: websocket.StatusBadGateway, Reason: "the connection to the host was lost"}
		case <-rest.Draining(r.Context()):
			return websocket.CloseError{Code: websocket.StatusGoingAway, Reason: "the server is shutting down"}
		case <-r.Context().Done():
			return websocket.CloseError{Code: websocket.StatusTryAgainLater, Reason: "too many requests are in progress"}
		case <-tick.C:
			if s.api.Reauthorize(r, rest.Edit) != nil {
				return websocket.CloseError{Code: websocket.StatusPolicyViolation, Reason: "access has expired or was revoked"}
			}
		}
	}
}

func pump(ctx context.Context, to, from *websocket.Conn) error {
	for {
		kind, data, err := from.Read(ctx)
		if err != nil {
			return err
		}
		if err := to.Write(ctx, kind, data); err != nil {
			// If the peer has closed the connection, give the opposite pump time to report its close frame.
			select {
			case <-ctx.Done():
			case <-time.After(time.Second):
			}
			return err
		}
	}
}

// keepAlive returns when conn stops responding. The pings also keep proxies from closing it.
func keepAlive(ctx context.Context, conn *websocket.Conn) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(pingInterval):
		}
		limited, cancel := context.WithTimeout(ctx, pingInterval)
		err := conn.Ping(limited)
		cancel()
		if err != nil {
			return err
		}
	}
}
