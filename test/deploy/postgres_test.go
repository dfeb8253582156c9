//go:build integration && soak

package deploy

import (
	"fmt"
	"io"
	"net"
	"runtime"
	"strings"
	"sync"
	"testing"

	"github.com/vishvananda/netns"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

// testPostgreSQL runs two pods of the how-to's replicated release on an IPv6 network. S3, NATS and
// the OIDC provider are unreachable, which must not keep a replica from starting.
func testPostgreSQL(t *testing.T, r *release) {
	db := services.Postgres(t)
	r.createSecret("freehold-db", map[string]string{"uri": "postgres://freehold@" + db.Address + "/postgres"})
	r.createSecret("freehold-s3", map[string]string{"credentials": "access:secret"})
	r.createSecret("freehold-backup", map[string]string{"passphrase": password})
	r.createSecret("freehold-oidc", map[string]string{"client-secret": "secret"})
	const page = "run-on-kubernetes"
	r.apply("v1", example(t, page, "postgresql:")+example(t, page, "backups:")+example(t, page, "oidc:"))

	pods, addresses := r.pods(3, "v1"), []string{"fd00::1", "fd00::2"}
	replicas := []*container{r.container(pods[0], addresses[0]), r.container(pods[1], addresses[1])}
	run(t, "ip", "-n", replicas[0].network, "link", "add", "eth0", "type", "veth", "peer", "eth0", "netns", replicas[1].network)
	for i, c := range replicas {
		run(t, "ip", "-n", c.network, "address", "add", addresses[i]+"/64", "dev", "eth0", "nodad")
		run(t, "ip", "-n", c.network, "link", "set", "eth0", "up")
		c.forward(t, db.Address)
	}
	for _, c := range replicas {
		proctest.Start(t, c.command(t))
	}
	clients := make([]cli, len(replicas))
	for i, c := range replicas {
		clients[i] = c.cli(t)
		clients[i].login(t, r.probe(pods[i], c), r.secret("freehold-admin", "password"))
	}
	token := clients[0].run(t, "create", "token", "scrape")
	wait.Until(t, "one replica is the leader", func() (leaders int, ok bool) {
		for _, c := range replicas {
			metrics, _ := c.get("https://127.0.0.1:8080/metrics", "--oauth2-bearer", token)
			leaders += strings.Count(metrics, "\nfreehold_leader 1\n")
		}
		return leaders, leaders == 1
	})
	// The follower forwards these requests to the leader's pod IP.
	for i, freehold := range clients {
		freehold.run(t, "create", "node", fmt.Sprint("edge-", i))
	}
	for _, freehold := range clients {
		contains(t, freehold.run(t, "get", "nodes"), "edge-0", "edge-1")
	}
}

// forward makes a loopback address of this machine reachable in the container.
func (c *container) forward(t *testing.T, address string) {
	ns, err := netns.GetFromName(c.network)
	check(t, err)
	defer ns.Close()
	var listener net.Listener
	var group sync.WaitGroup
	group.Go(func() {
		runtime.LockOSThread() // The thread ends with this goroutine.
		if err = netns.Set(ns); err == nil {
			listener, err = net.Listen("tcp", address)
		}
	})
	group.Wait()
	check(t, err)
	t.Cleanup(func() {
		listener.Close()
		group.Wait()
	})
	group.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			server, err := net.Dial("tcp", address)
			if err != nil {
				client.Close()
				continue
			}
			group.Go(func() { io.Copy(server, client); server.Close() })
			group.Go(func() { io.Copy(client, server); client.Close() })
		}
	})
}
