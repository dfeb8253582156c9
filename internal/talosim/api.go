package talosim

import (
	"context"
	"crypto/tls"
	"slices"
	"strings"
	"time"

	cosiv1alpha1 "github.com/cosi-project/runtime/api/v1alpha1"
	clusterapi "github.com/siderolabs/talos/pkg/machinery/api/cluster"
	inspectapi "github.com/siderolabs/talos/pkg/machinery/api/inspect"
	machineapi "github.com/siderolabs/talos/pkg/machinery/api/machine"
	storageapi "github.com/siderolabs/talos/pkg/machinery/api/storage"
	timeapi "github.com/siderolabs/talos/pkg/machinery/api/time"
	"github.com/siderolabs/talos/pkg/machinery/constants"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"
	"github.com/siderolabs/talos/pkg/machinery/role"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
)

// registerServices registers the Talos gRPC services. They are stateless: the target machine is in
// the request context, which lets one machine proxy a call to another.
func registerServices(server *grpc.Server) {
	machineapi.RegisterMachineServiceServer(server, &machineService{})
	clusterapi.RegisterClusterServiceServer(server, &clusterService{})
	storageapi.RegisterStorageServiceServer(server, &storageService{})
	timeapi.RegisterTimeServiceServer(server, &timeService{})
	inspectapi.RegisterInspectServiceServer(server, &inspectService{})
	cosiv1alpha1.RegisterStateServer(server, &stateService{})
}

// call holds the target and the caller's roles of an authorized request.
type call struct {
	s     *session
	roles role.Set
}

type callKey struct{}

// callFrom returns the call that [session.authorize] stored in ctx.
func callFrom(ctx context.Context) call {
	c, _ := ctx.Value(callKey{}).(call)
	return c
}

// sessionFrom returns the session of the machine that a request targets.
func sessionFrom(ctx context.Context) *session { return callFrom(ctx).s }

// inMaintenance reports whether the machine booted without a config.
func (s *session) inMaintenance() bool { return s.cluster == nil }

// openAPI serves the Talos API on the machine's address until the session ends or closeAPI is called.
func (s *session) openAPI(tlsConfig *tls.Config) error {
	s.apiMu.Lock()
	defer s.apiMu.Unlock()
	if s.apiClosed {
		return nil
	}
	listener, err := s.m.talosPort.listen()
	if err != nil {
		return err
	}
	server := grpc.NewServer(
		grpc.Creds(credentials.NewTLS(tlsConfig)),
		grpc.NumStreamWorkers(4), // Growing a new stack for each request costs more than serving it.
		grpc.MaxRecvMsgSize(constants.GRPCMaxMessageSize),
		grpc.UnaryInterceptor(s.interceptUnary),
		grpc.StreamInterceptor(s.interceptStream),
	)
	registerServices(server)
	s.api = server
	s.wg.Go(func() { _ = server.Serve(listener) })
	return nil
}

// closeAPI stops the API gracefully. Event and log streams get a moment to drain before all streams
// are canceled, and pending calls get longer before connections are closed.
func (s *session) closeAPI() {
	server := s.takeAPI()
	if server == nil {
		return
	}
	s.events.close()
	s.logs.close()
	drainTimer := time.AfterFunc(50*time.Millisecond, s.cancelStreams)
	defer drainTimer.Stop()
	done := make(chan struct{})
	go func() {
		defer close(done)
		server.GracefulStop()
	}()
	select {
	case <-done:
	case <-time.After(2 * time.Second):
		s.killAPI(server)
		<-done
	}
}

// killAPI stops the API immediately. It closes the TCP connections first, because one that is still
// in its TLS handshake would block Stop.
func (s *session) killAPI(server *grpc.Server) {
	s.m.talosPort.close()
	server.Stop()
}

// takeAPI returns the API server, if any, for the caller to stop. The API cannot be opened afterward.
func (s *session) takeAPI() *grpc.Server {
	s.apiMu.Lock()
	defer s.apiMu.Unlock()
	server := s.api
	s.api = nil
	s.apiClosed = true
	return server
}

// callerRoles returns the roles in the client certificate. In maintenance mode every caller is a
// reader.
func (s *session) callerRoles(ctx context.Context) (role.Set, error) {
	if s.inMaintenance() {
		return role.MakeSet(role.Reader), nil
	}
	p, _ := peer.FromContext(ctx)
	if p == nil {
		return role.Zero, status.Error(codes.Unauthenticated, "no peer")
	}
	info, ok := p.AuthInfo.(credentials.TLSInfo)
	if !ok || len(info.State.PeerCertificates) == 0 {
		return role.Zero, status.Error(codes.Unauthenticated, "no client certificate")
	}
	roles, _ := role.Parse(info.State.PeerCertificates[0].Subject.Organization)
	return roles, nil
}

var (
	readers   = role.MakeSet(role.Admin, role.Operator, role.Reader)
	operators = role.MakeSet(role.Admin, role.Operator)
	backups   = role.MakeSet(role.Admin, role.Operator, role.Reader, role.EtcdBackup)
	admins    = role.MakeSet(role.Admin)
)

// methodRoles maps gRPC methods to the roles that Talos allows. Other methods require os:admin.
var methodRoles = func() map[string]role.Set {
	rules := map[string]role.Set{
		"/cluster.ClusterService/HealthCheck":                   readers,
		"/inspect.InspectService/ControllerRuntimeDependencies": readers,
		"/storage.StorageService/Disks":                         readers,
		"/time.TimeService/Time":                                readers,
		"/time.TimeService/TimeCheck":                           readers,
		"/cosi.resource.State/Get":                              readers,
		"/cosi.resource.State/List":                             readers,
		"/cosi.resource.State/Watch":                            readers,
	}
	for set, methods := range map[*role.Set][]string{
		&readers: {
			"CPUInfo", "CPUFreqStats", "Containers", "DiskStats", "DiskUsage", "Dmesg", "Events", "Hostname", "ImageList", "List",
			"LoadAvg", "Logs", "LogsContainers", "Memory", "Mounts", "NetworkDeviceStats", "Netstat", "Processes", "ServiceList",
			"Stats", "SystemStat", "Version",
		},
		&operators: {
			"EtcdAlarmDisarm", "EtcdDefragment", "ImagePull", "PacketCapture", "Reboot", "Restart", "ServiceRestart",
			"ServiceStart", "ServiceStop", "Shutdown",
		},
		&backups: {"EtcdAlarmList", "EtcdMemberList", "EtcdStatus"},
	} {
		for _, m := range methods {
			rules["/machine.MachineService/"+m] = *set
		}
	}
	rules["/machine.MachineService/EtcdSnapshot"] = role.MakeSet(role.Admin, role.Operator, role.EtcdBackup)
	return rules
}()

var (
	errNotAuthorized = status.Error(codes.PermissionDenied, "not authorized")
	errMaintenance   = status.Error(codes.Unimplemented, "API is not implemented in maintenance mode")
)

// authorize checks that this machine serves method to a caller with the given roles, and returns
// the context for the handler.
func (s *session) authorize(ctx context.Context, method string, roles role.Set) (context.Context, error) {
	required, ok := methodRoles[method]
	if !ok {
		required = admins
	}
	if s.inMaintenance() {
		if !servedInMaintenance(method) {
			return nil, errMaintenance
		}
	} else if !required.IncludesAny(roles) {
		return nil, errNotAuthorized
	}
	return context.WithValue(ctx, callKey{}, call{s: s, roles: roles}), nil
}

func servedInMaintenance(method string) bool {
	return strings.HasPrefix(method, "/cosi.") ||
		method == machineapi.MachineService_ApplyConfiguration_FullMethodName ||
		method == storageapi.StorageService_Disks_FullMethodName
}

// route returns the nodes that a request targets, or none for this machine. fanOut is true for the
// "nodes" metadata key, whose responses are merged, and false for "node".
func (s *session) route(ctx context.Context, method string) (nodes []string, fanOut bool, err error) {
	if s.inMaintenance() {
		return nil, false, nil
	}
	md, _ := metadata.FromIncomingContext(ctx)
	nodes = md["nodes"]
	fanOut = len(md["nodes"]) > 0
	if !fanOut {
		nodes = md["node"]
		if len(nodes) > 1 {
			return nil, false, status.Error(codes.InvalidArgument, "node metadata must be single-valued")
		}
	}
	worker := !s.machineType().IsControlPlane()
	switch {
	case len(nodes) == 0 || (worker && len(nodes) == 1 && nodes[0] == s.m.Address().String()):
		return nil, false, nil
	case fanOut && strings.HasPrefix(method, "/cosi."):
		return nil, false, status.Error(codes.InvalidArgument, "one-2-many proxying is not supported for COSI methods")
	case worker:
		// A worker has no client certificate, so it cannot call other machines.
		return nil, false, status.Error(codes.PermissionDenied, "no request forwarding")
	case slices.Contains(nodes, ""):
		return nil, false, status.Error(codes.Internal, `invalid target ""`)
	}
	return nodes, fanOut, nil
}

// peerSession resolves an address or hostname to a running machine, or returns the error that apid
// would get when dialing it.
func (s *session) peerSession(node string) (*session, error) {
	unreachable := func(reason string) error {
		return status.Errorf(codes.Unavailable, `connection error: desc = "transport: Error while dialing: dial tcp %s:50000: %s"`, node, reason)
	}
	for _, m := range s.m.sim.Machines() {
		m.mu.Lock()
		t := m.session
		named := m.Address().String() == node || (t != nil && t.cluster == s.cluster && t.hostname == node)
		open := t != nil && m.link == linkUp && !t.ended
		up := open && t.apid && t.cluster != nil
		maintenance := open && t.cluster == nil && t.stage == runtime.MachineStageMaintenance
		if t == s && s.m.sim.networked {
			// A real machine reaches its own translated address through its host.
			named = named || slices.Contains(s.cfg.Machine().Security().CertSANs(), node)
		}
		m.mu.Unlock()
		switch {
		case !named: // Try the next machine.
		case up && t.cluster == s.cluster && s.trustsPeer(t):
			return t, nil
		case up || maintenance:
			return nil, status.Error(codes.Unavailable, `connection error: desc = "transport: authentication handshake failed: tls: failed to verify certificate: x509: certificate signed by unknown authority"`)
		default:
			return nil, unreachable("connect: connection refused")
		}
	}
	return nil, unreachable("connect: no route to host")
}
