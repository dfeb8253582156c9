package cli

import (
	"encoding/json"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas/atlastest"
)

func (s *shell) okLine(line string) string {
	s.t.Helper()
	return s.ok(strings.Fields(line)...)
}

// refuses checks that each command line fails with its message.
func (s *shell) refuses(messages map[string]string) {
	s.t.Helper()
	for line, message := range messages {
		has(s.t, s.fails(strings.Fields(line)...), message)
	}
}

func TestSortAndColumns(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		s.populate()
		want(t, s.okLine("get tenants --sort-by=metadata.labels.env -o custom-columns=NAME:.metadata.name,ENV:{.metadata.labels.env}"),
			"NAME   ENV", "lab    <none>", "prod   prod")
		want(t, s.okLine("get tenants --sort-by={.status.ready} --limit 1 -o name"), "tenant/prod")
		s.file("columns", "NAME CORES\nkind status.hardware.processors[*].coreCount\n")
		want(t, s.okLine("get machine "+controlPlane+" -o custom-columns-file=columns --no-headers"), "Machine   4,4")
		s.okLine("get tenants,nodes --sort-by=.metadata.creationTimestamp")
		s.refuses(map[string]string{
			"get tenants --sort-by=.metadata.nmae": `did you mean "name"?`,
			"get tenants --sort-by=.spec":          "is an object or a list",
			"get tenants -o custom-columns=NAME":   "HEADING:PATH",
		})
	})
}

func TestWaitForFieldsAndMisspellings(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		j := s.background("wait", "node-group/prod/prod-worker", "--for=create")
		s.populate()
		j.exits(t, 0)
		s.refuses(map[string]string{
			"wait tenant/prod --for=redy":                                             `did you mean "ready"?`,
			"wait tenant/prod --for=activ":                                            `did you mean "active"?`,
			"wait tenant/prod --for=running":                                          "use one of active,",
			"wait stream/a/b --for=condition=Helthy":                                  `did you mean "Healthy"?`,
			"wait tenant/prod --for=condition=Ready=Tru":                              `did you mean "True"?`,
			"wait host/a --for=drained":                                               "--for=condition=drained",
			"wait tenant/prod --for=jsonpath={.status.phas}":                          `did you mean "phase"?`,
			"wait vm/a --for=jsonpath={.status.state}=running":                        `did you mean "Running"?`,
			"wait tenant/prod --for=jsonpath={.status.machines}=2":                    "is an object or a list",
			"wait tenant/prod --for=jsonpath={.status.phase}=active --timeout=0":      ".status.phase is forming",
			`wait tenant/prod --for=jsonpath={.status.conditions[?(@.type=="Redy")]}`: `did you mean "Ready"?`,
			"wait tenant/prod --for=jsonpath={.metadata.labels.missing} --timeout=1s": "is not set",
		})
		s.okLine("wait tenant/prod --for=jsonpath=status.machines.total=2")
		s.okLine("wait tenant/prod --for=jsonpath={.status.ready}=false")
		s.okLine("wait tenant/prod --for=jsonpath={.status.controlPlaneEndpoint}")
		j = s.background("wait", "tenant/prod", `--for=jsonpath={.status.conditions[?(@.type=="Ready")].status}=True`)
		want(t, j.out.String())
		s.setTenantStatus("prod", readyTenant())
		j.exits(t, 0)
	})
}

// wait relies on each kind to declare its states and conditions.
func TestKindsDeclareTheirGoals(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		var kinds meta.APIResourceList
		must(t, json.Unmarshal([]byte(s.okLine("api-resources -o json")), &kinds))
		declared := []string{meta.ConditionReady, meta.ConditionStalled}
		for _, k := range kinds.Items {
			declared = append(declared, k.Conditions...)
			name := "a"
			if k.Path == "" {
				name = "a/b"
			}
			has(t, s.fails("wait", k.Plural, name, "--for=redy"), `did you mean "ready"?`)
		}
		constant := regexp.MustCompile(`\bCondition\w+ += "(\w+)"`)
		for _, plane := range []string{"atlas", "cloud", "hub"} {
			files, err := filepath.Glob(filepath.Join(testdata, "../../../api", plane, "*.go"))
			must(t, err)
			for _, file := range files {
				source, err := os.ReadFile(file)
				must(t, err)
				for _, match := range constant.FindAllStringSubmatch(string(source), -1) {
					if !slices.Contains(declared, match[1]) {
						t.Errorf("%s: no kind has %s in its Conditions", file, match[1])
					}
				}
			}
		}
	})
}

func TestCreateDryRunPrintsManifests(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		s.populate()
		s.okLine("create vm base --image debian --wait")
		s.file("data", "#cloud-config\n")
		for _, line := range []string{
			"address-pool dmz --default --range 198.51.100.0/28", "reserved-address www", "image tiny --file disk.raw",
			"vm web --image debian --user-data data --labels a=b", "vm-snapshot first --vm base", "host-token rack", "node-token site",
			"node edge --labels a=b", "machine --address 10.0.0.9", "node-group gpu -t prod", "etcd-snapshot saved -t prod",
			"vm-backup-policy databases -l tier=db --keep-last 3",
		} {
			s.takeRequests()
			s.file("client.yaml", s.okLine("create "+line+" --dry-run=client -o yaml"))
			s.assertNoWrites()
			s.file("server.yaml", s.okLine("create "+line+" --dry-run=server -o yaml"))
			if strings.Contains(line, "-token") { // apply could not show the secret
				has(t, s.fails("apply", "-f", "server.yaml"), "a manifest cannot create")
				continue
			}
			has(t, s.okLine("apply -f client.yaml --dry-run"), " created")
			has(t, s.okLine("apply -f server.yaml"), " created")
		}
		want(t, s.okLine("get vm web -o jsonpath={.metadata.labels.a}{.spec.userData}"), "b#cloud-config")
		want(t, s.okLine("create vm-snapshot --vm base -o jsonpath={.spec.virtualMachine}"), "base")
		has(t, s.okLine("create token dry --dry-run"), "created (dry run)")
		s.refuses(map[string]string{
			"get token dry":                              "not found",
			"create vm web --image debian --dry-run":     "already exists",
			"create node edge --dry-run":                 "already exists",
			"create node far --dry-run=yes":              "--dry-run must be",
			"create host-token --dry-run=client -o yaml": "needs a name",
		})
		s.stdin = "correct horse"
		manifest := s.okLine("create user ada --password-stdin --dry-run -o yaml")
		if strings.Contains(manifest, s.stdin) {
			t.Errorf("the manifest has the password:\n%s", manifest)
		}
		has(t, s.ok("apply", "-f", s.file("user.yaml", manifest)), "user/ada created")
	})
}

func TestActionsOnSeveralObjects(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		s.file("orders.yaml", benthosConfig)
		s.okLine("create node edge")
		for _, name := range []string{"a", "b"} {
			s.okLine("create vm " + name + " --image debian --wait --labels app=" + name)
			s.okLine("run stream edge/" + name + " -f orders.yaml")
		}
		want(t, s.okLine("restart vm/a vm/a"), "virtual-machine/a restart requested")
		r := s.run("stop", "vm", "a", "missing", "b", "--wait")
		if r.code != 1 {
			t.Errorf("%+v", r)
		}
		has(t, r.err, "virtual-machine/missing: ")
		has(t, r.out, "b stop requested\nvirtual-machine/a is stopped", "b is stopped")
		want(t, s.okLine("start vms -l app=b"), "virtual-machine/b start requested")
		want(t, s.okLine("start vms -l app=none"))
		want(t, s.okLine("label vms --all tier=web"), "virtual-machine/a labeled", "virtual-machine/b labeled")
		has(t, s.okLine("stop --all streams -A"), "edge/a", "edge/b")
		want(t, s.run("cordon", "host/missing", "node/edge", "host/h1").out, "host/h1 cordoned", "node/edge cordoned")
		s.fails("uncordon", "host/missing", "node/edge")

		s.takeRequests()
		s.refuses(map[string]string{
			"stop vms":               "NAME is required",
			"stop vm a --all":        "no names",
			"stop streams --all":     "--node, or pass -A",
			"restart machines --all": "--tenant, or pass -A",
			"stop stream edge/a edge/b --idempotency-key k": "only one stream",
			"drain host/h1 node/edge --allow-reboot":        "unknown flag",
		})
		s.assertNoWrites()
		s.okLine("drain hosts --all")
		want(t, s.okLine("get host h2 -o jsonpath={.spec.unschedulable}"), "true")
		<-time.After(time.Minute)
		want(t, s.okLine("get vm b -o jsonpath={.status.state}"), "Running")
	})
}

func TestSelectionsSpareTheVMsOfTenants(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		s.populate()
		s.okLine("create address-pool machines --range 10.0.0.6")
		s.okLine("create vm registered --image debian --address-pool machines --wait")
		s.okLine("create vm owned --image debian --address-pool lan --labels rezuscloud.io/tenant=lab --wait")
		s.okLine("create vm web --image debian --address-pool lan --labels app=web --wait")
		for _, command := range []string{"restart vms", "pause vms", "stop vms", "resize vms --cpus 2", "migrate vms --mode cold"} {
			r := s.run(strings.Fields(command + " --all --wait")...)
			has(t, r.out, "virtual-machine/web")
			has(t, r.err, "registered skipped: it belongs to tenant prod", "owned skipped")
			s.takeRequests()
			s.refuses(map[string]string{command + " -l app!=web": "--include-tenants"})
			s.assertNoWrites()
		}
		want(t, s.okLine("get vms -l app!=web -o jsonpath={.items[*].metadata.generation}"), "1 1")
		for _, command := range []string{"restart vm owned", "stop vms --all --include-tenants", "start vms --all"} {
			has(t, s.okLine(command), "virtual-machine/owned")
		}
	})
}

func TestEventsCommand(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		s.okLine("create vm web --image debian --wait")
		j := s.background("events", "--for", "vm/web", "-w")
		for _, verb := range []string{"stop", "start", "migrate", "delete"} {
			s.okLine(verb + " vm web --wait")
		}
		j.out.await(t, "Deleted")
		j.interrupt()
		j.exits(t, 130)
		if n := strings.Count(j.out.String(), "Created"); n != 1 {
			t.Errorf("the watch repeats events:\n%s", &j.out)
		}
		has(t, s.okLine("get events --for vm/web"), "Scheduled", `spec.power set to "stopped"`, "Stopped", "Moved", " (x")

		s.enroll("edge")
		s.enrollSilently("mute")
		want(t, s.okLine("events --types=warning"))
		<-time.After(time.Minute)
		has(t, s.okLine("events -n mute --types=warning"), "Offline")
		want(t, s.okLine("events -n edge --types=warning -o custom-columns=:.reason"), "Offline")
		s.okLine("delete address-pool lan")
		want(t, s.okLine("events --for address-pool/lan --field-selector reason=Deleted --no-headers"),
			"0s   Normal   Deleted   address-pool/lan   the object was deleted")
		s.refuses(map[string]string{"events --types=Warnig": `did you mean "Warning"?`, "events --field-selector raeson=x": `"reason"`})

		s.stdin = "correct horse"
		s.okLine("create user ada --password-stdin")
		s.okLine("set secret word --all-nodes")
		if all := s.okLine("events"); strings.Contains(all, "horse") || !strings.Contains(all, "user/ada") {
			t.Errorf("an admin sees:\n%s", all)
		}
		s.env["FREEHOLD_TOKEN"] = strings.TrimSpace(s.okLine("create token t --user ada"))
		want(t, s.okLine("events --for user/ada"))
	})
}
