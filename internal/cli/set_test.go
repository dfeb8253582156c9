package cli

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
)

// revision returns the store's revision, which each transaction that changes an object increments.
func (s *shell) revision() (revision int64) {
	must(s.t, s.server.Store.View(s.t.Context(), func(r store.Reader) error {
		revision = r.Revision()
		return nil
	}))
	return revision
}

func (s *shell) assertRevision(want int64) {
	s.t.Helper()
	if got := s.revision(); got != want {
		s.t.Errorf("the store is at revision %d, want %d", got, want)
	}
}

// exits requires an exit status and returns standard output.
func (s *shell) exits(status int, args ...string) string {
	s.t.Helper()
	r := s.run(args...)
	if r.code != status {
		s.t.Fatalf("freehold %s: exit %d, want %d\n%s%s", strings.Join(args, " "), r.code, status, r.out, r.err)
	}
	return r.out
}

// applying puts documents on standard input, and returns the arguments that apply them with flags.
func (s *shell) applying(flags string, documents ...string) []string {
	s.stdin = strings.Join(documents, "\n---\n")
	return strings.Fields("apply -f - " + flags)
}

const (
	tenantA = "{kind: Tenant, metadata: {name: a}, spec: {kubernetesVersion: 1.35.0}}"
	groupA  = "{kind: NodeGroup, tenant: a, metadata: {name: w, labels: {rezuscloud.io/role: worker}}, spec: {count: 1, providerClass: metal}}"
	nodeA   = "{kind: Node, metadata: {name: a}}"
	streamA = "{kind: Stream, node: a, metadata: {name: s}, spec: {config: {command: /usr/bin/yes}}}"
)

func poolManifest(name string, network int, isDefault bool) string {
	return fmt.Sprintf("{kind: AddressPool, metadata: {name: %s}, spec: {ranges: [10.9.%d.0/28], default: %t}}", name, network, isDefault)
}

func TestApplyStoresAllOrNothing(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		s.ok("get", "tenants")
		before := s.revision()
		invalid := []string{
			strings.Replace(groupA, "count", "cuont", 1), tenantA, nodeA, streamA,
			"{kind: ConfigPatch, tenant: a, metadata: {name: p}, spec: {patch: 'machine: {nonsense: 1}'}}",
			"{kind: Rollout, metadata: {name: a}, spec: {config: {command: /usr/bin/yes}}}",
			"{kind: Rollout, metadata: {name: b}, spec: {config: {command: /usr/bin/yes, nonsense: 1}}}",
		}
		verdict := s.fails(s.applying("", invalid...)...)
		has(t, verdict, "document 1 (node-group/w): spec.cuont:", "document 5 (patch/p): spec.patch:", "document 7 (rollout/b): spec.config:")
		want(t, s.fails(s.applying("--dry-run", invalid...)...), strings.TrimSpace(verdict))
		has(t, s.fails("create", "tenant", "b", "--control-planes", "1", "--provider", "nonsense"), "node-group/b-control-plane: spec.providerClass")
		for _, mode := range []string{"client", "server"} {
			s.stdin = s.ok("create", "tenant", "b", "--control-planes", "1", "--dry-run="+mode, "-o", "yaml")
		}
		s.assertRevision(before)
		want(t, s.ok("create", "-f", "-"), "tenant/b created", "node-group/b-control-plane created")
		s.assertRevision(before + 1)

		s.ok(s.applying("", streamA, nodeA, poolManifest("a", 1, false), poolManifest("b", 2, true))...)
		want(t, s.ok(s.applying("", poolManifest("a", 1, true), poolManifest("b", 2, false))...), "address-pool/b configured", "address-pool/a configured")
		has(t, s.ok("audit"), "create-node-group", "create-address-pool", "register-node", "set-desired-state", "apply-manifests")
	})
}

func TestApplyChecksRoles(t *testing.T) {
	s := newShell(t)
	const user = "{kind: User, metadata: {name: %s}, spec: {role: edit, password: %[1]s-has-a-password}}"
	s.ok(s.applying("--set site", poolManifest("a", 1, true), fmt.Sprintf(user, "ada"), fmt.Sprintf(user, "bob"))...)
	s.server.Login(t, "ada", "ada-has-a-password")
	session, err := s.server.Admin.Login(t.Context(), "bob", "bob-has-a-password")
	must(t, err)
	s.env["FREEHOLD_TOKEN"] = session.Token

	want(t, s.ok(s.applying("", poolManifest("a", 1, true), nodeA)...), "address-pool/a unchanged", "node/a created")
	has(t, s.fails(s.applying("", poolManifest("a", 2, true))...), "requires the admin role")
	has(t, s.fails(s.applying("--set site --prune", nodeA)...), "AddressPool a", "requires the admin role")
	has(t, s.fails(s.applying("", "{kind: User, metadata: {name: ada}, spec: {role: edit}}")...), "require the admin role")
	if r := s.run("export", "--all"); strings.Contains(r.out, "User") || !strings.Contains(r.err, "users") {
		t.Errorf("an editor's export: %+v", r)
	}
}

func TestApplyNamesWhatItsSetDoesNotOwn(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		s.ok(s.applying("", nodeA, streamA)...)
		apply := s.applying("--set site --prune", nodeA, streamA)
		has(t, s.run(apply...).err, "node/a, stream/a/s: not created by this set", "freehold.dev/set=site")
		s.okLine("annotate node/a stream/a/s freehold.dev/set=site")
		want(t, s.run(apply...).err)
		has(t, s.ok(s.applying("--set site --prune", nodeA)...), "stream/a/s pruned")

		var pools []string
		for i := range 12 {
			pools = append(pools, poolManifest(fmt.Sprint("p", i), i, false))
		}
		s.ok(s.applying("", pools...)...)
		has(t, s.run(s.applying("--set pools --prune", pools...)...).err, " and 2 more: not created by this set")
	})
}

func TestPrune(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		const prune = "--set site --prune"
		const address = "{kind: ReservedAddress, metadata: {name: www}, spec: {addressPool: lan}}"
		const vm = "{kind: VirtualMachine, metadata: {name: web}, spec: {image: debian, network: {reservedAddress: www}}}"
		s.ok(s.applying("--set other", poolManifest("theirs", 1, false))...)
		s.ok(s.applying("", nodeA)...)
		s.ok(s.applying(prune, poolManifest("theirs", 1, true), poolManifest("old", 2, false), nodeA, streamA, tenantA, groupA, address, vm)...)
		s.ok("wait", "vm/web")
		s.ok("annotate", "stream/a/s", "freehold.dev/protected=true")
		s.ok("create", "node-group", "manual", "-t", "a")

		renamed := poolManifest("new", 2, false) // overlaps until the old one is pruned
		before := s.revision()
		has(t, s.fails(s.applying("--prune", renamed)...), "requires --set")
		has(t, s.fails(s.applying(prune, "# nothing")...), "no resources found")
		has(t, s.fails(s.applying(prune, renamed)...), "Stream a/s is protected", "NodeGroup a/manual, which this set did not create")
		s.assertRevision(before)

		s.ok("annotate", "stream/a/s", "freehold.dev/protected-")
		s.ok("annotate", "node-group/a/manual", "freehold.dev/set=site")
		has(t, s.fails(s.applying(prune, groupA)...), "NodeGroup a/w, which the manifests still declare")
		has(t, s.ok(s.applying(prune+" --dry-run", renamed)...), "tenant/a pruned (dry run)", "would delete-disk VirtualMachine web")
		has(t, s.ok("diff", "-f", "-", "--set", "site", "--prune"), "-    command: /usr/bin/yes")

		s.ok("annotate", "node-group/a/manual", "freehold.dev/set-")
		has(t, s.fails(s.applying(prune, renamed, tenantA, groupA)...), "requires --yes", "VirtualMachine web")
		has(t, s.ok(s.applying(prune+" --yes", renamed, tenantA, groupA)...), "stream/a/s pruned", "reserved-address/www pruned")
		want(t, s.ok("get", "address-pools,reserved-addresses,vms,nodes,streams", "-o", "name"),
			"address-pool/lan", "address-pool/new", "address-pool/theirs", "node/a")
	})
}

func TestUnattendedPruneLosesNothing(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		const prune = "--set site --prune"
		s.populate()
		s.ok(s.applying(prune, tenantA, groupA, "{kind: Secret, metadata: {name: db}, spec: {value: x}}",
			"{kind: Rollout, metadata: {name: literal}, spec: {config: {command: /usr/bin/yes, args: [--token, x]}}}",
			"{kind: VirtualMachine, metadata: {name: web}, spec: {image: debian}}")...)
		s.okLine("annotate image/debian freehold.dev/set=site") // its deletion is deferred
		scaledDown := strings.Replace(s.ok("export", "node-group/prod/prod-worker"), "count: 1", "count: 0", 1)
		has(t, s.fails(s.applying(prune, scaledDown)...), "requires --yes", "delete Rollout literal",
			"delete Tenant a", "delete NodeGroup a/w", "delete Secret db", "delete Image debian", "wipe Machine prod/prod-worker-0")
	})
}

func TestApplyRemovesWhatAManifestNoLongerHas(t *testing.T) {
	s := newShell(t)
	const rollout = "{kind: Rollout, metadata: {name: r}, spec: {%s config: {command: /usr/bin/yes}}}"
	s.ok(s.applying("", fmt.Sprintf(rollout, "state: paused, selector: a,"),
		"{kind: Node, metadata: {name: a, labels: {mine: x}, annotations: {note: x}}, spec: {config: {log_level: debug}}}")...)
	s.ok(s.applying("--set other", "{kind: Node, metadata: {name: a, labels: {theirs: x}}}")...)
	s.ok(s.applying("", fmt.Sprintf(rollout, ""), nodeA)...)
	want(t, s.ok("get", "node/a", "-o", "jsonpath={.metadata.labels}{.metadata.annotations}{.spec}"), `{"theirs":"x"}{}`)
	want(t, s.ok("get", "rollout/r", "-o", "jsonpath={.spec.state}{.spec.selector}"), "running")
}

func TestManifestsReferToFiles(t *testing.T) {
	s := newShell(t)
	s.file("site/a.yaml", strings.Replace(tenantA, "1.35.0", "1.35.0, configPatches: [{name: p, patchFile: patches/p.yaml}]", 1))
	s.file("site/w.yaml", strings.Replace(groupA, "metal", "metal, machines: [{match: 10.0.0.9, configPatches: [{name: p, patchFile: patches/p.yaml}]}]", 1))
	s.file("site/patches/p.yaml", `machine: {sysctls: {vm.swappiness: "1"}}`)
	s.file("site/r.yaml", "{kind: Rollout, metadata: {name: r}, spec: {configFile: job.yaml}}")
	s.file("site/unused.yaml", "- {op: remove, path: /machine}")
	apply := strings.Fields("apply -f site --set site --prune")
	has(t, s.fails(apply...), "site/r.yaml, document 1 (rollout/r): spec.configFile:", "site/job.yaml")
	s.file("site/job.yaml", processConfig+"nonsense: 1\n")
	has(t, s.fails(apply...), "spec.config (site/job.yaml):", "line 3")
	s.file("site/job.yaml", processConfig)
	want(t, s.ok(apply...), "tenant/a created", "node-group/w created", "rollout/r created")
	has(t, s.ok("export", "tenants,rollouts"), "vm.swappiness", "/usr/bin/yes")

	s.file("site/r.yaml", "{knid: Rollout, metadata: {name: r}}")
	s.file("site/patches/node.yaml", nodeA)
	has(t, s.fails(apply...), "site/r.yaml, document 1: kind is required", "site/patches declares; use -R")
}

func TestManifestsCannotReadOtherFiles(t *testing.T) {
	s := newShell(t)
	outside := s.file("token", "hunter2")
	s.file("repo/.git/config", "hunter2")
	s.file("repo/common/value", "public")
	s.file("repo/common/node.yaml", nodeA)
	t.Chdir("repo")
	must(t, os.Symlink(outside, "link"))
	referTo := func(path string) {
		s.file("repo/site/v.yaml", fmt.Sprintf("{kind: FleetVariable, metadata: {name: v}, spec: {valueFile: %q}}", path))
	}
	for _, path := range []string{outside, "../../token", "../link", "../.git/config"} {
		referTo(path)
		has(t, s.fails("diff", "-f", "site"), "spec.valueFile", "--allow-files-in")
		has(t, s.ok("diff", "-f", "site", "--allow-files-in", ".."), "hunter2")
	}
	referTo("../common/value")
	has(t, s.ok("diff", "-f", "site"), "public")

	must(t, os.Symlink("../common", "site/nodes"))
	has(t, s.fails(strings.Fields("apply -R -f site --set site --prune")...), "site/nodes declares; it is a link")
	has(t, s.ok(strings.Fields("apply -R -f site -f common --set site --prune")...), "node/a created")
}

func TestPruneKeepsWhatMovedToAnotherSet(t *testing.T) {
	s := newShell(t)
	pool := poolManifest("p", 1, false)
	s.ok(s.applying("--set old", nodeA, pool)...)
	s.ok(s.applying("--set new", pool)...)
	has(t, s.fails(s.applying("--set old --prune", nodeA)...), "AddressPool p", "freehold.dev/set=new")
	s.ok("annotate", "address-pool/p", "freehold.dev/set=new", "--overwrite")
	want(t, s.ok(s.applying("--set old --prune", nodeA)...), "node/a unchanged")
	has(t, s.ok(s.applying("--set new --prune", nodeA)...), "address-pool/p pruned")
}

func TestAppliedKeysOfDeletedObjectsAreDropped(t *testing.T) {
	s := newShell(t)
	const node = "{kind: Node, metadata: {name: %s, labels: {site: x}}}"
	s.ok(s.applying("--set site", fmt.Sprintf(node, "gone"), fmt.Sprintf(node, "kept"))...)
	s.ok("delete", "node/gone")
	s.ok(s.applying("", nodeA)...)
	must(t, s.server.Store.View(t.Context(), func(r store.Reader) error {
		blobs, err := r.Blobs("applied-keys/")
		if len(blobs) != 1 || !strings.Contains(blobs[0].Name, "kept") {
			t.Errorf("got %v, want only the record of node/kept", blobs)
		}
		return err
	}))
}

func TestRedactedPatch(t *testing.T) {
	s := newShell(t)
	const patch = `{kind: ConfigPatch, tenant: a, metadata: {name: vpn}, spec: {patch: "machine:\n  env:\n    TOKEN: hunter2\n"}}`
	s.ok(s.applying("--set site", tenantA, groupA, patch)...)
	exported := s.ok("export", "patch/a/vpn")
	for _, c := range []struct{ manifest, want string }{
		{"", "-    [redacted]"},
		{strings.Replace(exported, "name: vpn", "name: vpn\n  labels: {a: b}", 1), "+  a: b"},
		{strings.Replace(patch, "hunter2", "other", 1), "env:\n-    [redacted]\n+        TOKEN: other"},
	} {
		s.applying("", tenantA, groupA, c.manifest)
		diff := s.ok("diff", "-f", "-", "--set", "site", "--prune")
		has(t, diff, c.want)
		if strings.Contains(diff, "hunter2") {
			t.Errorf("the diff has the stored credential:\n%s", diff)
		}
	}

	renamed := strings.Replace(exported, "name: vpn", "name: tunnel", 1)
	has(t, s.fails(s.applying("--set site --prune", tenantA, groupA, renamed)...),
		"(node-group/w): it exists and would run without ConfigPatch a/tunnel", "ConfigPatch a/vpn: ConfigPatch a/tunnel may be its replacement")
}

func TestStaleManifestsKeepAPauseAndACordon(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		s.ok(s.applying("", tenantA)...)
		stale := s.ok("export", "tenant/a", "host/h1")
		s.ok("patch", "tenant/a", "-p", `{"spec":{"paused":true}}`)
		s.ok("cordon", "host/h1")
		want(t, s.ok(s.applying("", stale)...), "host/h1 unchanged", "tenant/a unchanged")

		s.ok(s.applying("", s.ok("export", "tenant/a"))...) // now the pause is the manifest's
		want(t, s.ok(s.applying("", tenantA)...), "tenant/a configured")
	})
}

func TestStaleManifestsFollowAMovedMachine(t *testing.T) {
	s := newShell(t)
	const unnamed = "{kind: Machine, spec: {managementAddress: 10.0.0.9}}"
	s.ok(s.applying("--set site", unnamed)...)
	named := s.ok("export", "machines")
	must(t, s.server.Store.Update(t.Context(), func(tx store.Tx) error {
		machines, _, err := cloud.Machines.List(tx, store.Query{})
		if err != nil {
			return err
		}
		m := machines[0]
		m.Status.Connected = true
		cloud.SetAddress(&m.Spec, "10.0.0.10")
		return errors.Join(cloud.MoveAddressClaim(tx, m.Name, "10.0.0.9", "10.0.0.10"), cloud.Machines.Update(tx, m))
	}))
	for _, stale := range []string{named, unnamed} {
		r := s.run(s.applying("--set site --prune", stale)...)
		has(t, r.err+r.out, "has moved to 10.0.0.10", "unchanged")
	}
}
