package linux

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
)

const firewallCheck = "host firewall"

var familyNames = map[nftables.TableFamily]string{nftables.TableFamilyINet: "inet", nftables.TableFamilyIPv4: "ip", nftables.TableFamilyIPv6: "ip6"}

// forwardTables are the iptables tables that have a FORWARD chain.
var forwardTables = []string{"filter", "mangle", "security"}

// checkFirewall warns about each foreign chain that drops forwarded packets by default and has no
// exception for VMs. Our table cannot overrule such a chain.
func checkFirewall(ctx context.Context, host *namespace, n names) []Finding {
	all, err := checkForwardChains(host, n)
	if err != nil {
		all = append(all, Finding{firewallCheck, Warn, "not checked: " + err.Error()})
	}
	all = append(all, checkLegacyFirewall(ctx, host, n, "ip")...)
	all = append(all, checkLegacyFirewall(ctx, host, n, "ip6")...)
	if len(all) == 0 {
		return []Finding{{firewallCheck, OK, "no chain drops VM traffic by default"}}
	}
	return all
}

func blockedBy(chain, remedy string) Finding {
	return Finding{firewallCheck, Warn, fmt.Sprintf("chain %s drops forwarded packets, so VMs have no uplink or mesh: %s", chain, remedy)}
}

func iptablesRemedy(command, chain string) string {
	return fmt.Sprintf("run `%[1]s -I %[2]s -i fh+ -j ACCEPT; %[1]s -I %[2]s -o fh+ -j ACCEPT` now and at boot", command, chain)
}

// tableFlag returns the iptables flag that selects a table, with a leading space.
func tableFlag(table string) string {
	if table == "filter" {
		return ""
	}
	return " -t " + table
}

func checkForwardChains(host *namespace, n names) (all []Finding, err error) {
	conn, err := nftables.New(nftables.WithNetNSFd(host.fd))
	if err != nil {
		return nil, fmt.Errorf("open nftables: %w", err)
	}
	chains, err := conn.ListChains()
	if err != nil {
		return nil, fmt.Errorf("list nftables chains: %w", err)
	}
	for _, c := range chains {
		family := familyNames[c.Table.Family]
		if family == "" || c.Hooknum == nil || *c.Hooknum != *nftables.ChainHookForward {
			continue
		}
		w := newChainWalk(n, func(chain string) ([]*nftables.Rule, error) {
			return conn.GetRules(c.Table, &nftables.Chain{Name: chain})
		})
		if err := w.walk(c.Name); err != nil {
			return all, fmt.Errorf("read table %s: %w", c.Table.Name, err)
		}
		if !w.blocksVMs(c.Policy != nil && *c.Policy == nftables.ChainPolicyDrop) {
			continue
		}
		name := family + " " + c.Table.Name + " " + c.Name
		remedy := fmt.Sprintf("run `nft 'insert rule %[1]s iifname \"fh*\" accept; insert rule %[1]s oifname \"fh*\" accept'` and add the rules to the firewall's configuration", name)
		switch {
		case c.Table.Name == "firewalld":
			remedy = "add the interfaces fh+ to the trusted zone, and a policy that accepts traffic to that zone"
		case w.visited["DOCKER-USER"]:
			remedy = iptablesRemedy(family+"tables", "DOCKER-USER")
		case c.Name == "FORWARD" && family != "inet" && slices.Contains(forwardTables, c.Table.Name):
			remedy = iptablesRemedy(family+"tables"+tableFlag(c.Table.Name), c.Name)
		}
		all = append(all, blockedBy(name, remedy))
	}
	return all, nil
}

// chainWalk follows the rules that apply to every packet of a VM. It ignores rules with any
// condition other than one interface name.
type chainWalk struct {
	rules   func(chain string) ([]*nftables.Rule, error)
	names   names
	visited map[string]bool
	// accepted holds the directions, as interface keys, in which VM traffic is accepted.
	accepted map[expr.MetaKey]bool
	// acceptsAll and dropsAll report an unconditional verdict, which ends the walk.
	acceptsAll, dropsAll bool
}

func newChainWalk(n names, rules func(chain string) ([]*nftables.Rule, error)) *chainWalk {
	return &chainWalk{rules: rules, names: n, visited: map[string]bool{}, accepted: map[expr.MetaKey]bool{}}
}

// blocksVMs reports the result of walking a base chain.
func (w *chainWalk) blocksVMs(policyDrops bool) bool {
	acceptsBothDirections := w.accepted[expr.MetaKeyIIFNAME] && w.accepted[expr.MetaKeyOIFNAME]
	excepted := w.acceptsAll || acceptsBothDirections
	return (w.dropsAll || policyDrops) && !excepted
}

func (w *chainWalk) walk(chain string) error {
	w.visited[chain] = true
	rules, err := w.rules(chain)
	if err != nil {
		return fmt.Errorf("chain %s: %w", chain, err)
	}
	for _, r := range rules {
		e := slices.DeleteFunc(r.Exprs, isBookkeeping)
		if key, ok := w.acceptsVMs(e); ok {
			w.accepted[key] = true
		}
		if len(e) != 1 {
			continue
		}
		switch e := e[0].(type) {
		case *expr.Reject:
			w.dropsAll = true
		case *expr.Target:
			w.dropsAll = e.Name == "REJECT"
		case *expr.Verdict:
			w.acceptsAll = e.Kind == expr.VerdictAccept
			w.dropsAll = e.Kind == expr.VerdictDrop
			if e.Chain != "" && !w.visited[e.Chain] {
				err = w.walk(e.Chain)
			}
			if e.Kind != expr.VerdictJump {
				return err
			}
		}
		if err != nil || w.acceptsAll || w.dropsAll {
			return err
		}
	}
	return nil
}

func isBookkeeping(e expr.Any) bool {
	switch e := e.(type) {
	case *expr.Counter, *expr.Log:
		return true
	case *expr.Match:
		return e.Name == "comment"
	}
	return false
}

// acceptsVMs reports whether a rule is like `iifname "fh*" accept`, and for which direction.
func (w *chainWalk) acceptsVMs(e []expr.Any) (expr.MetaKey, bool) {
	if len(e) != 3 {
		return 0, false
	}
	load, _ := e[0].(*expr.Meta)
	match, _ := e[1].(*expr.Cmp)
	action, _ := e[2].(*expr.Verdict)
	if load == nil || match == nil || action == nil {
		return 0, false
	}
	// nftables encodes a wildcard such as "fh*" as the prefix without a terminating NUL.
	return load.Key, match.Op == expr.CmpOpEq && action.Kind == expr.VerdictAccept && w.names.matchesVMs(string(match.Data))
}

// matchesVMs reports whether the names of all veths start with prefix.
func (n names) matchesVMs(prefix string) bool { return strings.HasPrefix("fh"+n.prefix, prefix) }

// checkLegacyFirewall inspects the rules of iptables-legacy, which are not in nftables.
func checkLegacyFirewall(ctx context.Context, host *namespace, n names, family string) (all []Finding) {
	for _, table := range forwardTables {
		command := family + "tables-legacy"
		var listing []byte
		err := host.do(func() (err error) {
			// Listing a table that is not in use would load it.
			if tables, _ := os.ReadFile("/proc/thread-self/net/" + family + "_tables_names"); bytes.Contains(tables, []byte(table)) {
				listing, err = exec.CommandContext(ctx, command, "--wait", "--table", table, "--list-rules").Output()
			}
			return err
		})
		command += tableFlag(table)
		w := newChainWalk(n, func(chain string) ([]*nftables.Rule, error) { return legacyRules(string(listing), chain), nil })
		if err == nil {
			err = w.walk("FORWARD")
		}
		if err != nil {
			return append(all, Finding{firewallCheck, Warn, fmt.Sprintf("not checked: %s: %v", command, err)})
		}
		if w.blocksVMs(bytes.Contains(listing, []byte("-P FORWARD DROP\n"))) {
			all = append(all, blockedBy("FORWARD of "+command, iptablesRemedy(command, "FORWARD")))
		}
	}
	return all
}

var (
	legacyRule     = regexp.MustCompile(`(?m)^-A (\S+) (?:(-[io]) (\w+)\+ )?(?:-m comment --comment (?:"(?:\\.|[^"\\])*"|[^"\s]+) )?-j (\S+)`)
	legacyKeys     = map[string]expr.MetaKey{"-i": expr.MetaKeyIIFNAME, "-o": expr.MetaKeyOIFNAME}
	legacyVerdicts = map[string]expr.VerdictKind{"ACCEPT": expr.VerdictAccept, "DROP": expr.VerdictDrop, "REJECT": expr.VerdictDrop, "RETURN": expr.VerdictReturn}
)

// legacyRules converts the rules of a chain that matter to a chainWalk.
func legacyRules(listing, chain string) (rules []*nftables.Rule) {
	for _, m := range legacyRule.FindAllStringSubmatch(listing, -1) {
		ruleChain, direction, interfacePrefix, target := m[1], m[2], m[3], m[4]
		if ruleChain != chain {
			continue
		}
		// Treat any target that is not a verdict as a jump. One such as LOG then acts as an empty chain.
		action := jump(&nftables.Chain{Name: target})
		if kind, ok := legacyVerdicts[target]; ok {
			action = verdict(kind)
		}
		if key, ok := legacyKeys[direction]; ok {
			action = append(meta(key, []byte(interfacePrefix)...), action...)
		}
		rules = append(rules, &nftables.Rule{Exprs: action})
	}
	return rules
}
