//go:build integration

package storage

import (
	"context"
	"fmt"
	"net"
	"path/filepath"
	"testing"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"github.com/kubernetes-csi/csi-test/v5/pkg/sanity"
	"github.com/onsi/ginkgo/v2"
	"github.com/onsi/gomega"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/cloudprovider"
	providertest "freehold.dev/freehold/internal/cloudprovider/cloudprovidertest"
	"freehold.dev/freehold/internal/csinode/csinodetest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// TestSanity runs csi-sanity against both services. Each volume that Atlas attaches gets a loop device.
func TestSanity(t *testing.T) {
	if !csinodetest.Isolate(t) {
		return
	}
	node := csinodetest.Start(t, "prod-1")
	f := newFixture(t, providertest.Simulated())
	passes := make(chan *cloudprovider.Pass)
	f.Start(cloudprovider.Controller{Sync: func(ctx context.Context, p *cloudprovider.Pass) error {
		select {
		case passes <- p:
		case <-t.Context().Done(): // Another pass may begin before the runner is stopped.
		}
		<-t.Context().Done()
		return nil
	}})
	p := wait.Receive(t, "a pass", passes)

	// Repeat each call with fresh state until it is complete, as the controller does.
	current := new(driver)
	server := grpc.NewServer(grpc.UnaryInterceptor(func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (response any, err error) {
		wait.Until(t, fmt.Sprint(req), func() (any, bool) {
			f.View(func(r store.Reader) (err error) {
				p.VMs, _, err = atlas.VMs.List(r, p.Owned())
				return err
			})
			fresh, loadErr := f.config.newDriver(ctx, p)
			pathtest.Must(t, loadErr)
			*current = *fresh
			response, err = handler(ctx, req)
			return err, status.Code(err) != codes.Unavailable
		})
		for id, v := range current.owned {
			if v.Status.VirtualMachine == "prod-1" {
				node.Plug(id, v.Status.SizeMiB)
			} else {
				node.Unplug(id)
			}
		}
		return response, err
	}))
	csi.RegisterControllerServer(server, current)
	csi.RegisterIdentityServer(server, node.Plugin)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	pathtest.Must(t, err)
	go server.Serve(listener)
	t.Cleanup(server.Stop)

	config := sanity.NewTestConfig()
	config.TargetPath = filepath.Join(t.TempDir(), "target")
	config.StagingPath = filepath.Join(t.TempDir(), "staging")
	config.TestVolumeSize = 32 * mib
	config.TestVolumeExpandSize = 64 * mib
	config.IdempotentCount = 2

	// Without addresses, the suite uses these connections. Its own dialer misses a connection that becomes ready at once.
	suite := sanity.GinkgoTest(&config)
	defer suite.Finalize()
	plaintext := grpc.WithTransportCredentials(insecure.NewCredentials())
	suite.Conn, err = grpc.NewClient("unix://"+node.Socket, plaintext)
	pathtest.Must(t, err)
	suite.ControllerConn, err = grpc.NewClient(listener.Addr().String(), plaintext)
	pathtest.Must(t, err)
	gomega.RegisterFailHandler(ginkgo.Fail)
	ginkgo.RunSpecs(t, "csi-sanity")
}
