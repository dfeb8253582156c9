//go:build integration && soak

//soak:part host-faults

package atlas

import (
	"context"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// newConnections opens a connection for each request, so that each one is balanced.
var newConnections = &http.Client{Timeout: 2 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}

func (s sandbox) loadBalancer(name string) *atlasv1.LoadBalancer {
	s.Helper()
	lb, err := client.LoadBalancers(s.client).Get(s.Context(), name)
	s.must(err)
	return lb
}

// awaitServedBy waits until several requests in a row succeed, and reach exactly the named VMs.
func (s sandbox) awaitServedBy(url string, vms ...string) {
	s.Helper()
	start := time.Now()
	wait.Until(s, "requests reach "+strings.Join(vms, " and "), func() (seen []string, _ bool) {
		for range 4 {
			resp, err := apitest.Client{T: s.T, URL: url, HTTP: newConnections}.Try(http.MethodGet, "/hostname", nil)
			if err != nil {
				return append(seen, err.Error()), false
			}
			seen = append(seen, strings.TrimSpace(string(resp.Body)))
		}
		slices.Sort(seen)
		return seen, slices.Equal(slices.Compact(seen), vms)
	})
	s.Logf("served by %v after %s", vms, time.Since(start).Round(100*time.Millisecond))
}

// freezeMetald suspends the metald of a host until the returned function is called.
func (s sandbox) freezeMetald(host string) (thaw func()) {
	s.Helper()
	for field := range strings.FieldsSeq(s.ip("netns pids %s", s.namespace(host))) {
		command, _ := os.ReadFile("/proc/" + field + "/cmdline")
		if strings.Contains(string(command), "\x00serve\x00") {
			pid, err := strconv.Atoi(field)
			s.must(err)
			return s.freeze(pid)
		}
	}
	s.Fatalf("%s has no metald", host)
	return nil
}

func (s sandbox) freeze(pid int) (thaw func()) {
	s.must(syscall.Kill(pid, syscall.SIGSTOP))
	thaw = func() { _ = syscall.Kill(pid, syscall.SIGCONT) }
	s.Cleanup(thaw)
	return thaw
}

func TestLoadBalancerUnderFaults(t *testing.T) {
	s := startSandbox(t)
	s.freehold("wait host/h1 host/h2 --for=ready")
	for _, name := range []string{"a", "b"} {
		s.freehold("create vm %s %s --labels app=web,name=%[1]s --wait", name, small)
	}
	vmOn := map[string]string{s.vm("a").Host: "a", s.vm("b").Host: "b"}
	other := map[string]string{"h1": "h2", "h2": "h1"}
	backup, restored := filepath.Join(s.dir, "backup"), filepath.Join(s.dir, "restored")
	s.freehold("backup %s --data %s", backup, filepath.Join(s.dir, "data"))
	s.Log(s.freehold("create load-balancer web --selector app=web --port 8000:80,check=/hostname --wait"))
	url := "http://" + s.loadBalancer("web").Spec.Address.String() + ":8000"
	s.awaitServedBy(url, "a", "b")
	s.Log(s.freehold("get load-balancers"), s.freehold("describe lb web"))
	for _, name := range []string{"a", "a", "b", "b"} {
		s.get(name, "/try?url="+url+"/hostname")
	}
	awaitHost := func(s sandbox, host string) {
		wait.Until(s, host+" has the address", func() (atlasv1.LoadBalancerStatus, bool) {
			status := s.loadBalancer("web").Status
			return status, status.Host == host
		})
		s.freehold("wait lb/web host/h1 host/h2 --for=ready")
	}

	s.run("the host is lost while the server is down", func(s sandbox) {
		active := s.loadBalancer("web").Status.Host
		thaw := s.freeze(s.server.PID())
		plug := s.unplug(active)
		s.awaitServedBy(url, vmOn[other[active]])
		plug()
		s.awaitServedBy(url, "a", "b")
		thaw()
		awaitHost(s, other[active])
	})

	s.freehold(`patch lb web -p {"spec":{"selector":"name=a"}}`)
	s.awaitServedBy(url, "a")
	// Every interruption counts as a false Ready, which is stricter than necessary.
	startWorkload := func(s sandbox) *workload.Client {
		return workload.Start(s, workload.HTTP{URL: url, Client: newConnections}, func(context.Context) (bool, error) { return true, nil })
	}

	s.run("metald hangs", func(s sandbox) {
		w, active := startWorkload(s), s.loadBalancer("web").Status.Host
		thaw := s.freezeMetald(active)
		s.waitHostNotReady(active, "sync with")
		w.AwaitWrite()
		s.Log(s.freehold("get load-balancers"))
		thaw()
		awaitHost(s, active)
		w.Finish(workload.Limits{})
	})

	s.run("its network is torn down", func(s sandbox) {
		w, active := startWorkload(s), s.loadBalancer("web").Status.Host
		for _, damage := range []string{
			"ip netns exec $2 nft flush ruleset", "ip -n $2 link delete up0", "ip netns delete $2", "ip -n $1 neighbor flush proxy", "ip netns exec $1 nft flush ruleset",
		} {
			s.must(exec.Command("sh", "-c", damage, "sh", s.namespace(active), "fh-"+s.prefix(active)+"65001").Run())
			s.ip("neighbor flush dev fhdev%s", s.id())
			s.awaitServedBy(url, "a")
		}
		w.Finish(workload.Limits{})
	})

	s.run("the database is restored from before its creation", func(s sandbox) {
		w, active := startWorkload(s), s.loadBalancer("web").Status.Host
		s.freehold("restore %s --data %s", backup, restored)
		s.replaceServer(restored, "b").Finish(workload.Limits{})
		wait.NoError(s, "it is recovered", func() error {
			_, err := client.LoadBalancers(s.client).Get(s.Context(), "web")
			return err
		})
		awaitHost(s, active)
		w.Finish(workload.Limits{})
	})

	s.run("each host is drained", func(s sandbox) {
		for _, host := range hosts {
			w := startWorkload(s)
			s.freehold("drain host %s --wait", host)
			awaitHost(s, other[host])
			w.Finish(workload.Limits{})
			s.freehold("uncordon host %s", host)
		}
	})

	s.run("it is deleted", func(s sandbox) {
		s.freehold("delete lb web")
		s.converged("a", "b")
		if left, _ := filepath.Glob("/run/netns/fh-" + s.id() + "?650*"); len(left) > 0 {
			s.Errorf("it left %v", left)
		}
	})
}
