package linux

import (
	"testing"

	"github.com/google/nftables"
	"golang.org/x/sys/unix"
)

func TestUnreadableChainCountsAsAccepting(t *testing.T) {
	t.Parallel()
	const noNamespace = -1
	conn, err := nftables.New(nftables.WithNetNSFd(noNamespace))
	if err != nil {
		t.Fatal(err)
	}
	f := &firewall{}
	f.chains = []baseChain{{
		family: nftables.TableFamilyINet, name: "forward", hook: unix.NF_INET_FORWARD, policyDrops: true,
		rules: f.ruleReader(conn, inetTable("other")),
	}}
	blocker := f.blocker([]packets{{family: nftables.TableFamilyIPv4, hook: unix.NF_INET_FORWARD}})
	if blocker != nil || f.err == nil {
		t.Errorf("blocker = %v, error = %v; want no blocker and an error", blocker, f.err)
	}
}
