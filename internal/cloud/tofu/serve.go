package tofu

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/go-plugin"
	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/providerserver"
	"github.com/hashicorp/terraform-plugin-go/tfprotov6/tf6server"
)

// Providers maps full source addresses, such as "registry.opentofu.org/siderolabs/talos", to the
// built-in providers that the supervisor serves in process.
type Providers map[string]func() provider.Provider

// shutdownTimeout is how long stopped provider servers have to exit and remove their sockets.
const shutdownTimeout = time.Second

// providerServers are the provider servers of one run. tofu finds them through
// TF_REATTACH_PROVIDERS.
type providerServers struct {
	reattach string
	stop     context.CancelFunc
	done     sync.WaitGroup
}

func (s *providerServers) wait() {
	ended := make(chan struct{})
	go func() {
		s.done.Wait()
		close(ended)
	}()
	select {
	case <-ended:
	case <-time.After(shutdownTimeout):
	}
}

type reattachConfig struct {
	Protocol        string
	ProtocolVersion int
	Pid             int
	Test            bool
	Addr            reattachAddr
}

type reattachAddr struct{ Network, String string }

// serve starts a server for each provider. Runs cannot share servers: a server holds one provider
// configuration, and stopping it would affect every run.
func serve(ctx context.Context, providers Providers, run *Request) (*providerServers, error) {
	ctx, cancel := context.WithCancel(ctx)
	s := &providerServers{}
	s.stop = sync.OnceFunc(func() {
		cancel()
		s.wait()
	})
	configs := map[string]reattachConfig{}
	for source, factory := range providers {
		ready := make(chan *plugin.ReattachConfig)
		closed := make(chan struct{})
		failed := make(chan error, 1)
		p := factory()
		if user, ok := p.(ServerUser); ok {
			user.UseServer(serverTransport{run})
		}
		s.done.Go(func() {
			failed <- tf6server.Serve(source, providerserver.NewProtocol6(p),
				tf6server.WithDebug(ctx, ready, closed),
				tf6server.WithGoPluginLogger(hclog.NewNullLogger()),
				tf6server.WithoutLogStderrOverride(),
			)
		})
		select {
		case c := <-ready:
			configs[source] = reattachConfig{
				Protocol: string(c.Protocol), ProtocolVersion: 6, Pid: os.Getpid(), Test: true,
				Addr: reattachAddr{Network: c.Addr.Network(), String: "../" + c.Addr.String()}, // see socketDir
			}
		case err := <-failed:
			cancel()
			return nil, fmt.Errorf("serve provider %s: %w", source, err)
		case <-time.After(30 * time.Second):
			cancel()
			return nil, fmt.Errorf("serve provider %s: timed out waiting for startup", source)
		}
	}
	if len(configs) > 0 {
		raw, err := json.Marshal(configs)
		if err != nil {
			cancel()
			return nil, fmt.Errorf("encode TF_REATTACH_PROVIDERS: %w", err)
		}
		s.reattach = string(raw)
	}
	return s, nil
}
