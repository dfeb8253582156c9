package linux

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"
)

// legacyTimeout limits the time to list the rules of iptables-legacy.
const legacyTimeout = 5 * time.Second

var (
	familyNames = map[nftables.TableFamily]string{nftables.TableFamilyINet: "inet", nftables.TableFamilyIPv4: "ip", nftables.TableFamilyIPv6: "ip6"}
	ipFamilies  = []nftables.TableFamily{nftables.TableFamilyIPv4, nftables.TableFamilyIPv6}
	// filterTables are the iptables tables that have all of filterHooks.
	filterTables = []string{"filter", "mangle", "security"}
	filterHooks  = map[string]nftables.ChainHook{"INPUT": unix.NF_INET_LOCAL_IN, "FORWARD": unix.NF_INET_FORWARD, "OUTPUT": unix.NF_INET_LOCAL_OUT}
)

// firewall holds the base chains of other programs. Our table cannot overrule them.
type firewall struct {
	chains []baseChain
	// err is why parts could not be read, which then count as accepting everything. Rules are read on
	// demand, so check it last.
	err error
}

type baseChain struct {
	family      nftables.TableFamily
	table, name string
	hook        nftables.ChainHook
	policyDrops bool
	legacy      bool
	// rules returns the rules of any chain in the same table.
	rules func(chain string) [][]expr.Any
}

func (c baseChain) String() string {
	if c.legacy {
		return c.name + " of " + c.iptables()
	}
	return familyNames[c.family] + " " + c.table + " " + c.name
}

// iptables returns the command that edits the chain's table.
func (c baseChain) iptables() string {
	command := familyNames[c.family] + "tables"
	if c.legacy {
		command += "-legacy"
	}
	if c.table != "filter" {
		command += " -t " + c.table
	}
	return command
}

// drops reports whether c drops all of p. It ignores the rules that cover less than least.
func (c baseChain) drops(p packets, least coverage) bool {
	seesFamily := c.family == p.family || c.family == nftables.TableFamilyINet
	if c.hook != p.hook || !seesFamily {
		return false
	}
	result := chainWalk{packets: p, rules: c.rules, least: least, visited: map[string]outcome{}}.walk(c.name)
	return !result.accepts && (c.policyDrops || !result.returns)
}

// blocker returns a chain that is certain to drop every packet of all the classes, or nil.
func (f *firewall) blocker(classes []packets) *baseChain {
	for _, c := range f.chains {
		mayPass := func(p packets) bool { return !c.drops(p, somePackets) }
		if len(classes) > 0 && !slices.ContainsFunc(classes, mayPass) {
			return &c
		}
	}
	return nil
}

func readFirewall(ctx context.Context, host *namespace, n names) *firewall {
	f := &firewall{}
	f.err = f.readTables(host, n.table())
	for _, family := range ipFamilies {
		f.err = errors.Join(f.err, host.do(func() error { return f.readLegacyTables(ctx, family) }))
	}
	return f
}

func (f *firewall) readTables(host *namespace, own string) error {
	conn, err := nftables.New(nftables.WithNetNSFd(host.fd))
	if err != nil {
		return fmt.Errorf("open nftables: %w", err)
	}
	tables, err := conn.ListTables()
	if err != nil {
		return fmt.Errorf("list nftables tables: %w", err)
	}
	chains, err := conn.ListChains()
	if err != nil {
		return fmt.Errorf("list nftables chains: %w", err)
	}
	for _, t := range tables {
		dormant := t.Flags&nftables.TableFlagDormant != 0
		if dormant || t.Name == own {
			continue
		}
		rules := f.ruleReader(conn, t)
		for _, c := range chains {
			if c.Hooknum != nil && c.Table.Name == t.Name && c.Table.Family == t.Family {
				drops := c.Policy != nil && *c.Policy == nftables.ChainPolicyDrop
				f.chains = append(f.chains, baseChain{family: t.Family, table: t.Name, name: c.Name, hook: *c.Hooknum, policyDrops: drops, rules: rules})
			}
		}
	}
	return nil
}

// ruleReader returns a function that reads each chain of t once.
func (f *firewall) ruleReader(conn *nftables.Conn, t *nftables.Table) func(string) [][]expr.Any {
	cache := map[string][][]expr.Any{}
	return func(chain string) [][]expr.Any {
		all, ok := cache[chain]
		if ok {
			return all
		}
		rules, err := conn.GetRules(t, &nftables.Chain{Name: chain})
		if err != nil {
			f.err = errors.Join(f.err, fmt.Errorf("read chain %s of table %s: %w", chain, t.Name, err))
			all = append(all, accept())
		}
		for _, r := range rules {
			all = append(all, r.Exprs)
		}
		cache[chain] = all
		return all
	}
}

// readLegacyTables reads the rules of iptables-legacy in the thread's namespace. They are not in nftables.
func (f *firewall) readLegacyTables(ctx context.Context, family nftables.TableFamily) error {
	ctx, cancel := context.WithTimeout(ctx, legacyTimeout)
	defer cancel()
	command := familyNames[family] + "tables-legacy-save" // Unlike --list-rules, it does not lock out other programs.
	inUse, _ := os.ReadFile("/proc/thread-self/net/" + familyNames[family] + "_tables_names")
	for _, table := range filterTables {
		if !bytes.Contains(inUse, []byte(table)) {
			continue // listing the table would load it
		}
		listing, err := exec.CommandContext(ctx, command, "--table", table).Output()
		if err != nil {
			return fmt.Errorf("list table %s of %s: %w", table, command, err)
		}
		rules := map[string][][]expr.Any{}
		for line := range strings.Lines(legacyComment.ReplaceAllString(string(listing), "")) {
			if words := strings.Fields(line); len(words) > 2 && words[0] == "-A" {
				rules[words[1]] = append(rules[words[1]], legacyRule(words[2:]))
			}
		}
		for name, hook := range filterHooks {
			f.chains = append(f.chains, baseChain{
				family: family, table: table, name: name, hook: hook, legacy: true,
				policyDrops: bytes.Contains(listing, []byte("\n:"+name+" DROP ")),
				rules:       func(chain string) [][]expr.Any { return rules[chain] },
			})
		}
	}
	return nil
}

var (
	legacyComment   = regexp.MustCompile(` -m comment --comment (?:"(?:\\.|[^"\\])*"|[^"\s]+)`)
	legacyKeys      = map[string]expr.MetaKey{"-i": expr.MetaKeyIIFNAME, "-o": expr.MetaKeyOIFNAME}
	legacyProtocols = map[string]byte{"tcp": unix.IPPROTO_TCP, "udp": unix.IPPROTO_UDP, "icmp": unix.IPPROTO_ICMP, "ipv6-icmp": unix.IPPROTO_ICMPV6}
	legacyVerdicts  = map[string]expr.VerdictKind{
		"ACCEPT": expr.VerdictAccept, "QUEUE": expr.VerdictAccept, "NFQUEUE": expr.VerdictAccept,
		"DROP": expr.VerdictDrop, "REJECT": expr.VerdictDrop, "RETURN": expr.VerdictReturn,
	}
)

// legacyRule converts the arguments of an iptables rule.
func legacyRule(words []string) (rule []expr.Any) {
	for i := 0; i+1 < len(words); i++ {
		option, value := words[i], words[i+1]
		kind, isVerdict := legacyVerdicts[value]
		switch {
		case option == "-j" && isVerdict:
			return append(rule, verdict(kind)...)
		case option == "-j":
			// A target such as LOG acts as an empty chain.
			return append(rule, &expr.Verdict{Kind: expr.VerdictJump, Chain: value})
		case option == "-g":
			return append(rule, &expr.Verdict{Kind: expr.VerdictGoto, Chain: value})
		case i > 0 && words[i-1] == "!":
			rule = append(rule, unknownCondition()...)
		case strings.HasPrefix(option, "-"):
			rule = append(rule, legacyCondition(option, value)...)
		}
	}
	return rule
}

func legacyCondition(option, value string) []expr.Any {
	switch option {
	case "-i", "-o":
		if prefix, ok := strings.CutSuffix(value, "+"); ok {
			return meta(legacyKeys[option], []byte(prefix)...)
		}
		return meta(legacyKeys[option], ifname(value)...)
	case "-p":
		if protocol, ok := legacyProtocols[value]; ok {
			return l4(protocol)
		}
	case "-m":
		if value == "udp" {
			return nil
		}
	case "--dport":
		if port, err := strconv.ParseUint(value, 10, 16); err == nil {
			return ports(uint16(port), uint16(port))
		}
	case "--ctstate", "--state":
		if value == "RELATED,ESTABLISHED" {
			return established()
		}
	}
	return unknownCondition()
}

func unknownCondition() []expr.Any { return []expr.Any{&expr.Match{}} }
