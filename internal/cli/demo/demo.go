// Package demo implements "freehold demo", which takes a tenant through its life cycle in a
// temporary sandbox.
package demo

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"k8s.io/apimachinery/pkg/version"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/ui"
	"freehold.dev/freehold/internal/kernel/fspath"
)

const demoTenant = "demo"

// Command returns the demo command. attach adds the CLI's commands to a new root command.
func Command(env *cmdutil.Env, attach func(*cobra.Command, cmdutil.Options)) *cobra.Command {
	d := &demo{Env: env, attach: attach}
	cmd := &cobra.Command{
		Use:   "demo",
		Short: "Create, use and delete a tenant in a temporary sandbox",
		Long: "Start 'freehold dev' in a temporary directory, create a tenant, use its kubeconfig and talosconfig,\n" +
			"delete the tenant, and clean up. With --region, the tenant runs in VMs on two hosts, one of which is drained.\n" +
			"With --failover, a VM on Ceph stores records while its host loses power, and continues on another host.",
		Args: cmdutil.MaxArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error { return d.run(cmd.Context()) },
	}
	cmd.Flags().IntVar(&d.controlPlanes, "control-planes", 1, "number of control-plane machines")
	cmd.Flags().IntVar(&d.workers, "workers", 2, "number of worker machines")
	cmd.Flags().BoolVar(&d.region, "region", false, "use real VMs instead of simulated machines; requires root and QEMU")
	cmd.Flags().BoolVar(&d.failover, "failover", false, "show the failover of a VM instead of a tenant; requires root, QEMU and Ceph")
	return cmd
}

type demo struct {
	*cmdutil.Env
	attach                 func(*cobra.Command, cmdutil.Options)
	controlPlanes, workers int
	region, failover       bool

	out    *ui.Screen
	dir    string
	server *sandbox
	c      *client.Client
}

func (d *demo) run(ctx context.Context) (err error) {
	d.out = ui.NewScreen(d.Out, d.Getenv)
	if d.dir, err = os.MkdirTemp("", "freehold-demo-"); err != nil {
		return fmt.Errorf("create a temporary directory: %w", err)
	}
	defer func() { err = cmp.Or(err, os.RemoveAll(d.dir)) }()
	if d.server, err = startSandbox(ctx, d.dir, d.sandboxFlags(), d.env); err != nil {
		return err
	}
	// Abort the current step if the server exits.
	alive, abort := context.WithCancelCause(ctx)
	defer abort(nil)
	go func() {
		<-d.server.done
		abort(d.server.exitError())
	}()
	err = d.runSteps(alive)
	if err != nil && ctx.Err() == nil {
		d.Notef("\nLast lines of the server log:\n%s\n", ui.Indent(strings.Join(d.server.tail(30), "\n")))
	}
	return cmp.Or(err, d.server.stop())
}

func (d *demo) sandboxFlags() []string {
	if d.failover {
		return []string{"--machines", "0", "--hosts", "3", "--ceph"}
	}
	if d.region {
		return []string{"--machines", "0", "--hosts", "2"}
	}
	return []string{"--machines", fmt.Sprint(d.controlPlanes + d.workers)}
}

type step struct {
	outcome string
	run     func(context.Context) error
}

// story is one variant of the demo.
type story struct {
	steps   []step
	summary string // printed after the last step
	// sandbox and command are suggested at the end, for the user to try.
	sandbox, command string
}

func (d *demo) tenantStory() story {
	return story{summary: "Created a tenant, used its kubeconfig and deleted it.", sandbox: "freehold dev",
		command: "freehold create tenant mine --control-planes 1 --workers 2 --wait", steps: []step{
			{"server ready", d.awaitServer},
			{"machines probed", d.listUnassigned},
			{"tenant active", d.create},
			{"kubeconfig used", d.useKubeconfig},
			{"talosconfig used", d.useTalosconfig},
			{"tenant inspected", d.showMachines},
			{"tenant deleted", d.delete},
			{"machines released", d.listUnassigned},
		}}
}

func (d *demo) runSteps(ctx context.Context) error {
	story := d.tenantStory()
	switch {
	case d.failover:
		story = d.failoverStory()
	case d.region:
		story = d.regionStory()
	}
	var timings ui.Table
	started := d.Now()
	for _, step := range story.steps {
		start := d.Now()
		if err := step.run(ctx); err != nil {
			return err
		}
		timings.Add(step.outcome, ui.Elapsed(d.Now().Sub(start)))
	}
	timings.Add("total", ui.Elapsed(d.Now().Sub(started)))
	d.title("Timings")
	d.out.Println(ui.Indent(timings.Flush()))
	d.out.Println(d.out.Paint(ui.Green, "✓") + " " + story.summary)
	d.out.Println("  To try it yourself, run '" + story.sandbox + "' and then, in another terminal:")
	d.out.Println("  " + story.command)
	return nil
}

func (d *demo) title(format string, args ...any) {
	d.out.Println("\n" + d.out.Paint(ui.Bold, fmt.Sprintf(format, args...)))
}

// freehold prints and runs a CLI command.
func (d *demo) freehold(ctx context.Context, args ...string) error {
	d.out.Println(d.out.Paint(ui.Dim, "$ freehold "+strings.ReplaceAll(strings.Join(args, " "), d.dir, "$DEMO")))
	root := &cobra.Command{Use: "freehold"}
	d.attach(root, cmdutil.Options{Version: d.Version, In: strings.NewReader(""), Out: d.Out, Err: d.Out, Getenv: d.env, Now: d.Now, Ephemeral: true})
	root.SetArgs(args)
	return root.ExecuteContext(ctx)
}

// env looks up an environment variable, hiding those that would select the user's own server.
func (d *demo) env(name string) string {
	switch name {
	case "XDG_CONFIG_HOME":
		return filepath.Join(d.dir, "config")
	case "FREEHOLD_SERVER", "FREEHOLD_TOKEN", "FREEHOLD_CONTEXT":
		return ""
	}
	return d.Getenv(name)
}

func (d *demo) awaitServer(ctx context.Context) error {
	d.out.Println(d.out.Paint(ui.Bold, "Start a sandbox"))
	d.out.Println(d.out.Paint(ui.Dim, "$ DEMO="+fspath.Quote(d.dir)))
	d.out.Println(d.out.Paint(ui.Dim, "$ freehold dev --data $DEMO/data --listen 127.0.0.1:0 "+strings.Join(d.sandboxFlags(), " ")))
	ready, err := d.server.ready(ctx)
	if err != nil {
		return err
	}
	d.out.Println(strings.ReplaceAll(ready, d.dir, "$DEMO"))
	d.c, err = cmdutil.NewEnv(cmdutil.Options{Version: d.Version, Err: d.Err, Getenv: d.env}).Client()
	return err
}

func (d *demo) listUnassigned(ctx context.Context) error {
	d.title("List the unassigned machines")
	if err := d.awaitUnassigned(ctx); err != nil {
		return err
	}
	return d.freehold(ctx, "get", "machines")
}

// awaitUnassigned waits until every machine is unassigned and in maintenance mode.
func (d *demo) awaitUnassigned(ctx context.Context) error {
	return d.await(ctx, time.Minute, func() (string, error) {
		l, err := client.Machines(d.c).List(ctx, client.ListOptions{})
		if err != nil {
			return "", err
		}
		for _, m := range l.Items {
			if t := m.Metadata.Labels[cloudv1.LabelTenant]; t != "" {
				return fmt.Sprintf("machine %s still belongs to tenant %s", m.Metadata.Name, t), nil
			}
			if !m.Spec.Connected || !m.Status.Maintenance {
				return fmt.Sprintf("machine %s is not in maintenance mode: stage %q, %s", m.Metadata.Name, m.Status.Stage, cmp.Or(m.Status.LastError, "no error")), nil
			}
		}
		if n := d.controlPlanes + d.workers; len(l.Items) != n {
			return fmt.Sprintf("there are %d machines, expected %d", len(l.Items), n), nil
		}
		return "", nil
	})
}

// await polls until missing returns an empty reason or an error.
func (d *demo) await(ctx context.Context, timeout time.Duration, missing func() (string, error)) error {
	ctx, cancel := cmdutil.WithTimeout(ctx, timeout)
	defer cancel()
	for {
		what, err := missing()
		if err != nil || what == "" {
			return err
		}
		if err := cmdutil.Sleep(ctx, 50*time.Millisecond); err != nil {
			return fmt.Errorf("%w: %s", err, what)
		}
	}
}

func (d *demo) create(ctx context.Context) error {
	d.title("Create a Kubernetes cluster on %d machines", d.controlPlanes+d.workers)
	args := []string{"create", "tenant", demoTenant, "--control-planes", fmt.Sprint(d.controlPlanes), "--workers", fmt.Sprint(d.workers)}
	if d.region {
		args = append(args, "--provider", "atlas")
	}
	return d.freehold(ctx, append(args, "--wait", "--timeout", "5m")...)
}

func (d *demo) useKubeconfig(ctx context.Context) error {
	d.title("Use the kubeconfig")
	path := filepath.Join(d.dir, "kubeconfig")
	if err := d.freehold(ctx, "kubeconfig", demoTenant, "--file", path); err != nil {
		return err
	}
	k, err := newKube(path)
	if err != nil {
		return err
	}
	var info version.Info
	if err := k.get(ctx, "/version", &info); err != nil {
		return err
	}
	readyz, err := k.Get().AbsPath("/readyz").DoRaw(ctx)
	if err != nil {
		return fmt.Errorf("get /readyz from the Kubernetes API: %w", err)
	}
	d.Printf("Kubernetes %s at %s   /readyz: %s\n", info.GitVersion, k.host, readyz)
	want := d.controlPlanes + d.workers
	var nodes string
	err = d.await(ctx, 30*time.Second, func() (string, error) {
		table, ready, err := k.nodes(ctx)
		if err != nil {
			return "", err
		}
		nodes = table
		if ready < want {
			return fmt.Sprintf("%d of %d nodes are ready", ready, want), nil
		}
		return "", nil
	})
	if err != nil {
		return err
	}
	kubectl, _ := exec.LookPath("kubectl")
	if kubectl == "" {
		d.out.Println(d.out.Paint(ui.Dim, "kubectl is not installed; listing the nodes with client-go:"))
		d.Printf("%s", nodes)
		return nil
	}
	d.out.Println(d.out.Paint(ui.Dim, "$ kubectl --kubeconfig $DEMO/kubeconfig get nodes"))
	cmd := exec.CommandContext(ctx, kubectl, "--kubeconfig", path, "get", "nodes")
	cmd.Env = append(os.Environ(), "KUBECACHEDIR="+filepath.Join(d.dir, "kubectl"))
	cmd.Stdout, cmd.Stderr = d.Out, d.Out
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("kubectl get nodes: %w", err)
	}
	return nil
}

func (d *demo) useTalosconfig(ctx context.Context) error {
	d.title("Use the talosconfig")
	path := filepath.Join(d.dir, "talosconfig")
	if err := d.freehold(ctx, "talosconfig", demoTenant, "--file", path); err != nil {
		return err
	}
	rows, err := talosVersions(ctx, path)
	if err != nil {
		return err
	}
	if n := d.controlPlanes + d.workers; len(rows) != n {
		return fmt.Errorf("only %d of %d machines reported their Talos version", len(rows), n)
	}
	d.Printf("%s", ui.FormatTable([]string{"NODE", "TALOS", "PLATFORM"}, rows))
	return nil
}

func (d *demo) showMachines(ctx context.Context) error {
	d.title("Inspect the tenant")
	if err := d.freehold(ctx, "get", "tenants"); err != nil {
		return err
	}
	return d.freehold(ctx, "get", "machines", "-t", demoTenant)
}

func (d *demo) delete(ctx context.Context) error {
	d.title("Delete the tenant")
	return d.freehold(ctx, "delete", "tenant", demoTenant, "--timeout", "5m")
}
