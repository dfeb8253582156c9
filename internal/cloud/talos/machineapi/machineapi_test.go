package machineapi

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"math/big"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	machinepb "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/testkit/wait"
)

type testCA struct {
	t    *testing.T
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
}

func newCA(t *testing.T) *testCA {
	t.Helper()
	a := &testCA{t: t}
	a.key = newKey(t)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "test"}, IsCA: true, BasicConstraintsValid: true,
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour), KeyUsage: x509.KeyUsageCertSign,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, a.key.Public(), a.key)
	if err != nil {
		t.Fatal(err)
	}
	if a.cert, err = x509.ParseCertificate(der); err != nil {
		t.Fatal(err)
	}
	return a
}

func newKey(t *testing.T) *ecdsa.PrivateKey {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return key
}

func (a *testCA) pem() []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: a.cert.Raw})
}

// leaf issues a certificate for ip that is valid for both servers and clients.
func (a *testCA) leaf(ip string, until time.Time) (certPEM, keyPEM []byte) {
	key := newKey(a.t)
	der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{
		SerialNumber: big.NewInt(2), Subject: pkix.Name{CommonName: "leaf", Organization: []string{"os:admin"}},
		IPAddresses: []net.IP{net.ParseIP(ip)}, NotBefore: time.Now().Add(-2 * time.Hour), NotAfter: until,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}, a.cert, key.Public(), a.key)
	if err != nil {
		a.t.Fatal(err)
	}
	keyDER, err := x509.MarshalECPrivateKey(key)
	if err != nil {
		a.t.Fatal(err)
	}
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: keyDER})
}

func (a *testCA) credentials() Credentials {
	cert, key := a.leaf("127.0.0.1", time.Now().Add(time.Hour))
	return Credentials{CA: a.pem(), Certificate: cert, Key: key}
}

// server is a fake machine with a configurable EtcdMemberList.
type server struct {
	machinepb.UnimplementedMachineServiceServer
	respond func(context.Context) (*machinepb.EtcdMemberListResponse, error)
}

func (s *server) EtcdMemberList(ctx context.Context, _ *machinepb.EtcdMemberListRequest) (*machinepb.EtcdMemberListResponse, error) {
	return s.respond(ctx)
}

// serve starts a machine with a certificate from issuer. If clients is not nil, it requires client
// certificates from that CA.
func serve(t *testing.T, issuer, clients *testCA, ip string, until time.Time, respond func(context.Context) (*machinepb.EtcdMemberListResponse, error)) string {
	t.Helper()
	certPEM, keyPEM := issuer.leaf(ip, until)
	pair, err := tls.X509KeyPair(certPEM, keyPEM)
	if err != nil {
		t.Fatal(err)
	}
	cfg := &tls.Config{Certificates: []tls.Certificate{pair}}
	if clients != nil {
		cfg.ClientAuth, cfg.ClientCAs = tls.RequireAndVerifyClientCert, x509.NewCertPool()
		cfg.ClientCAs.AddCert(clients.cert)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	g := grpc.NewServer(grpc.Creds(credentials.NewTLS(cfg)))
	machinepb.RegisterMachineServiceServer(g, &server{respond: respond})
	done := make(chan struct{})
	go func() { defer close(done); _ = g.Serve(l) }()
	t.Cleanup(func() { g.Stop(); <-done })
	return l.Addr().String()
}

func two(context.Context) (*machinepb.EtcdMemberListResponse, error) {
	return &machinepb.EtcdMemberListResponse{Messages: []*machinepb.EtcdMembers{{Members: []*machinepb.EtcdMember{
		{Id: 1 << 63, Hostname: "b"}, {Id: 7, Hostname: "a", IsLearner: true, PeerUrls: []string{"https://10.0.0.1:2380"}},
	}}}}, nil
}

func TestErrorClassification(t *testing.T) {
	ours, theirs := newCA(t), newCA(t)
	later := time.Now().Add(time.Hour)
	secured := func(address string) (*Client, error) { return TCP().DialSecured(address, ours.credentials()) }
	grace := ours.credentials()
	grace.WorkerGraceSince = time.Now().Add(-30 * time.Minute)
	inGrace, beforeGrace := grace.WorkerGraceSince.Add(time.Minute), grace.WorkerGraceSince.Add(-time.Minute)
	worker := func(address string) (*Client, error) { return TCP().DialWorker(address, grace) }
	controlPlane := func(address string) (*Client, error) { return TCP().DialSecured(address, grace) }
	unresponsive, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { unresponsive.Close() })
	closed, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	failWith := func(code codes.Code, text string) func(context.Context) (*machinepb.EtcdMemberListResponse, error) {
		return func(context.Context) (*machinepb.EtcdMemberListResponse, error) { return nil, status.Error(code, text) }
	}

	tests := []struct {
		name     string
		dial     func(string) (*Client, error)
		address  string
		reason   error
		wantText string
	}{
		{"closed port", secured, closed.Addr().String(), ErrUnreachable, "connection refused"},
		{"no handshake", secured, unresponsive.Addr().String(), ErrUnreachable, "timed out"},
		{"foreign server certificate", secured, serve(t, theirs, theirs, "127.0.0.1", later, two), ErrUnknownCA, "belongs to another cluster"},
		{"foreign client CA", secured, serve(t, ours, theirs, "127.0.0.1", later, two), ErrUnauthorized, "client certificate rejected"},
		{"wrong address", secured, serve(t, ours, ours, "127.0.0.9", later, two), ErrUnauthorized, "certSANs"},
		{"expired certificate", secured, serve(t, ours, ours, "127.0.0.1", time.Now().Add(-time.Hour), two), ErrUnauthorized, "clocks"},
		{"worker in grace responds", worker, serve(t, ours, ours, "127.0.0.1", inGrace, failWith(codes.Aborted, "reached")), ErrRefused, "reached"},
		{"worker expired before grace", worker, serve(t, ours, ours, "127.0.0.1", beforeGrace, two), ErrUnauthorized, "expired"},
		{"worker in grace with foreign CA", worker, serve(t, theirs, ours, "127.0.0.1", inGrace, two), ErrUnknownCA, "not signed"},
		{"worker in grace at wrong address", worker, serve(t, ours, ours, "127.0.0.9", inGrace, two), ErrUnauthorized, "certSANs"},
		{"control plane has no grace", controlPlane, serve(t, ours, ours, "127.0.0.1", inGrace, two), ErrUnauthorized, "expired"},
		{"already configured", TCP().DialMaintenance, serve(t, ours, ours, "127.0.0.1", later, two), ErrUnauthorized, "not in maintenance mode"},
		{"permission denied", secured, serve(t, ours, ours, "127.0.0.1", later, failWith(codes.PermissionDenied, "not authorized")), ErrUnauthorized, "not authorized"},
		{"failed precondition", secured, serve(t, ours, ours, "127.0.0.1", later, failWith(codes.FailedPrecondition, "etcd is not running")), ErrRefused, "etcd is not running"},
		{"unavailable", secured, serve(t, ours, ours, "127.0.0.1", later, failWith(codes.Unavailable, "starting")), ErrUnreachable, "starting"},
		{"slow response", secured, serve(t, ours, ours, "127.0.0.1", later, func(ctx context.Context) (*machinepb.EtcdMemberListResponse, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		}), ErrUnreachable, "timed out"},
	}
	closed.Close() // Last, so that none of the servers above gets its port.
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			c, err := tt.dial(tt.address)
			if err != nil {
				t.Fatal(err)
			}
			defer c.Close()
			timeout := wait.Timeout
			if tt.wantText == "timed out" {
				timeout = 100 * time.Millisecond // This call never completes.
			}
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			_, err = c.EtcdMembers(ctx)
			if !errors.Is(err, tt.reason) || !strings.Contains(err.Error(), tt.wantText) || !strings.Contains(err.Error(), tt.address) {
				t.Errorf("got %v; want %v containing %q", err, tt.reason, tt.wantText)
			}
		})
	}
}

func TestCanceledContext(t *testing.T) {
	ours := newCA(t)
	ctx, cancel := context.WithCancel(t.Context())
	address := serve(t, ours, ours, "127.0.0.1", time.Now().Add(time.Hour), func(inner context.Context) (*machinepb.EtcdMemberListResponse, error) {
		cancel()
		<-inner.Done()
		return nil, inner.Err()
	})
	c, err := TCP().DialSecured(address, ours.credentials())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := c.EtcdMembers(ctx); !errors.Is(err, context.Canceled) || errors.Is(err, ErrUnreachable) {
		t.Errorf("got %v, want the unwrapped context error", err)
	}
}

func TestEtcdMembersAreOrdered(t *testing.T) {
	ours := newCA(t)
	c, err := TCP().DialSecured(serve(t, ours, ours, "127.0.0.1", time.Now().Add(time.Hour), two), ours.credentials())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	got, err := c.EtcdMembers(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if len(got) != 2 || got[0].Name != "a" || !got[0].Learner || got[0].PeerURLs[0] != "https://10.0.0.1:2380" || got[1].ID != 1<<63 {
		t.Errorf("got %+v", got)
	}
}

func TestDialRejectsInvalidInput(t *testing.T) {
	if _, err := TCP().DialMaintenance(""); err == nil {
		t.Error("an empty address was accepted")
	}
	if _, err := TCP().DialSecured("10.0.0.1", Credentials{}); err == nil {
		t.Error("empty credentials were accepted")
	}
	c := newCA(t).credentials()
	c.CA = []byte("nonsense")
	if _, err := TCP().DialSecured("10.0.0.1", c); err == nil {
		t.Error("an invalid CA was accepted")
	}
}

func TestTalosStagesAreTranslated(t *testing.T) {
	tests := []struct {
		talos       runtime.MachineStage
		ready       bool
		secured     bool
		stage       cloudv1.Stage
		maintenance bool
	}{
		{runtime.MachineStageUnknown, false, false, cloudv1.StageInitializing, false},
		{runtime.MachineStageBooting, false, false, cloudv1.StageInitializing, false},
		{runtime.MachineStageMaintenance, true, false, cloudv1.StageInitializing, true},
		{runtime.MachineStageInstalling, false, false, cloudv1.StageInstalling, false},
		{runtime.MachineStageUnknown, false, true, cloudv1.StageConfiguring, false},
		{runtime.MachineStageBooting, true, true, cloudv1.StageConfiguring, false},
		{runtime.MachineStageRunning, false, true, cloudv1.StageConfiguring, false},
		{runtime.MachineStageRunning, true, true, cloudv1.StageReady, false},
		{runtime.MachineStageRebooting, false, true, cloudv1.StageRestarting, false},
		{runtime.MachineStageUpgrading, false, true, cloudv1.StageRestarting, false},
		{runtime.MachineStageShuttingDown, false, true, cloudv1.StageStopping, false},
		{runtime.MachineStageResetting, false, true, cloudv1.StageStopping, false},
	}
	for _, tt := range tests {
		c := &Client{secured: tt.secured}
		got := c.statusOf(runtime.MachineStatusSpec{Stage: tt.talos, Status: runtime.MachineStatusStatus{Ready: tt.ready}})
		if got.Stage != tt.stage || got.Maintenance != tt.maintenance || got.Ready != (tt.stage == cloudv1.StageReady) {
			t.Errorf("%s, ready %v, secured %v: %+v", tt.talos, tt.ready, tt.secured, got)
		}
	}
}

func TestConfigDigestIgnoresCommentsAndOrder(t *testing.T) {
	secrets, err := talos.NewSecrets("1.12.6")
	if err != nil {
		t.Fatal(err)
	}
	generate := func(docs bool, version string) string {
		text, err := talos.Generate(talos.ConfigInput{
			Cluster: "prod", Endpoint: "https://10.0.0.1:6443", Role: cloudv1.RoleControlPlane, TalosVersion: "1.12.6",
			KubernetesVersion: version, Docs: docs,
		}, secrets)
		if err != nil {
			t.Fatal(err)
		}
		digest, err := ConfigDigest(text)
		if err != nil {
			t.Fatal(err)
		}
		return digest
	}
	if generate(false, "1.35.0") != generate(true, "1.35.0") {
		t.Error("comments changed the digest")
	}
	if generate(false, "1.35.0") == generate(false, "1.34.0") {
		t.Error("the version did not change the digest")
	}
	if _, err := ConfigDigest([]byte("not: [a config")); err == nil {
		t.Error("an invalid configuration was accepted")
	}
}

func TestImageVersion(t *testing.T) {
	for image, want := range map[string]string{
		"ghcr.io/siderolabs/kubelet:v1.35.0":            "1.35.0",
		"registry:5000/kubelet:v1.35.0-fat":             "1.35.0-fat",
		"registry:5000/kubelet":                         "",
		"ghcr.io/siderolabs/kubelet:v1.35.0@sha256:abc": "1.35.0",
	} {
		if got := talos.VersionOf(image); got != want {
			t.Errorf("%s: %q, want %q", image, got, want)
		}
	}
}

// A write before the server has verified the client certificate can discard the server's alert.
func TestHandshakeWaitsForServer(t *testing.T) {
	ours := newCA(t)
	certPEM, keyPEM := ours.leaf("127.0.0.1", time.Now().Add(time.Hour))
	pair, err := tls.X509KeyPair(certPEM, keyPEM)
	if err != nil {
		t.Fatal(err)
	}
	here, there := net.Pipe()
	defer here.Close()
	done := make(chan error, 1)
	go func() {
		defer there.Close()
		done <- tls.Server(there, &tls.Config{
			Certificates: []tls.Certificate{pair}, ClientAuth: tls.RequireAnyClientCert, NextProtos: []string{"h2"},
		}).Handshake()
	}()
	last := &lastError{}
	_, _, err = recordingCredentials(&tls.Config{InsecureSkipVerify: true}, last, new(atomic.Pointer[time.Time])).ClientHandshake(t.Context(), "machine", here)
	if !isAlert(err) || !isAlert(last.get()) {
		t.Errorf("got %v, recorded %v, want the alert", err, last.get())
	}
	here.Close()
	if err := <-done; err == nil {
		t.Error("the machine accepted a client without a certificate")
	}
}
