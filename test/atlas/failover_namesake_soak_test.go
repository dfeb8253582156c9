//go:build integration && soak

//soak:part failover

package atlas

import (
	"fmt"
	"os/exec"
	"slices"
	"syscall"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// addMachine connects a fourth machine to the LAN, and returns a function that prepares a command of its metald. The
// sandbox removes the machine, because its names start like those of the hosts.
func (s site) addMachine() (metald func(args ...string) *exec.Cmd) {
	s.Helper()
	prefix := s.id() + "d"
	namespace, port := "fh-"+prefix+"host", "fhdev"+prefix
	s.ip("netns add %s", namespace)
	s.ip("link add %s type veth peer name eth0 netns %s", port, namespace)
	s.ip("link set %s master fhdev%s up", port, s.id())
	s.ip("-n %s link set lo up", namespace)
	s.ip("-n %s link set eth0 up", namespace)
	s.ip("-n %s address add %s/24 dev eth0", namespace, s.lanAddress(14))
	s.ip("-n %s route add default via %s", namespace, s.serverAddress)
	return func(args ...string) *exec.Cmd {
		settings := []string{"--base-dir", s.baseDir("h4"), "--name-prefix", prefix, "--vm-uid-base", "204000", "--allow-emulation"}
		return s.metaldIn(namespace, slices.Concat(args, settings)...)
	}
}

// replaceHost removes the host of the VM a while its guests keep running, and gives the host's name to another machine.
func (s site) replaceHost() {
	s.freehold("set vm a --failover=false")
	w, name := s.startWorkload("a", "data"), s.vm("a").Host
	old := s.host(name).Registration
	s.createOn(name, "c", "--storage-pool ceph")
	s.stopMetald(name)
	s.waitVMNotReady("a", "unreachable")
	s.freehold("delete host %s --force --yes", name)

	metald := s.addMachine()
	token, err := client.HostTokens(s.client).Create(s.Context(), &atlasv1.HostToken{})
	s.must(err)
	join := []string{"join", "--server", old.ServerURL, "--name", name, "--token", token.Status.Token}
	refusal := "had the address " + old.Address.String() + ", may still be using the shared disks of "
	s.fails(metald(join...), refusal+"VM a, VM c, volume data; choose another name, have them fail over, or power that host off and delete them")

	// A deletion does not free the name while the removed machine has the disk open.
	_, err = client.VirtualMachines(s.client).Delete(s.Context(), "c", client.DeleteOptions{})
	s.must(err)
	s.waitVMNotReady("c", "power that off")
	s.fails(metald(join...), refusal+"VM a, VM c, volume data;")
	s.powerOff(name)
	wait.Until(s, "the VM c is deleted", func() (string, bool) {
		_, err := client.VirtualMachines(s.client).Get(s.Context(), "c")
		return fmt.Sprint(err), client.IsNotFound(err)
	})
	s.fails(metald(join...), refusal+"VM a, volume data;")

	// A refusal does not use the token up, so the same command works once the other VM has failed over.
	at := time.Now()
	s.freehold("set vm a --failover")
	s.awaitFailover(w, name, at)
	proctest.Run(s, metald(join...))
	replacement := s.owner.Start(s, metald("serve"))
	replacement.ReadyLine()
	s.waitRecovered("host/" + name)
	s.freehold("migrate vm a --to %s --wait", name)
	w.Finish(workload.Limits{})
	if blocked := s.blocked(); !slices.Equal(blocked, []string{old.Address.String()}) {
		s.Errorf("Ceph blocks %v, want only the removed machine at %s", blocked, old.Address)
	}
	s.must(replacement.Stop(syscall.SIGTERM))
}
