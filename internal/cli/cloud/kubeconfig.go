package cloud

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"k8s.io/client-go/tools/clientcmd"
	clientapi "k8s.io/client-go/tools/clientcmd/api"
	"sigs.k8s.io/yaml"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/config"
)

// credentialOptions are the flags that kubeconfig and talosconfig share.
type credentialOptions struct {
	client.ArtifactOptions
	file   string
	output *cmdutil.Output
}

func (a *app) credentialFlags(cmd *cobra.Command) *credentialOptions {
	o := &credentialOptions{output: a.FormatFlag(cmd)}
	cmd.Flags().StringVar(&o.file, "file", "", "write YAML to this file, with mode 0600, instead of standard output")
	cmd.Flags().DurationVar(&o.TTL, "ttl", 0, "lifetime of the client certificate; default: 24h, or the server's limit if shorter")
	cmd.MarkFlagsMutuallyExclusive("file", "output")
	cmd.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		if invalid, ok := errors.AsType[*pflag.InvalidValueError](err); ok && invalid.GetFlag().Name == "output" {
			err = fmt.Errorf("%w; to write a file, use --file", err)
		}
		return cmdutil.FlagError(cmd, err)
	})
	return o
}

func (a *app) kubeconfigCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "kubeconfig TENANT",
		Short: "Issue a kubeconfig for a tenant's cluster",
		Long: `Issue a kubeconfig for a tenant's cluster, with a client certificate for the current user.

--merge adds it to the first file in $KUBECONFIG, or to ~/.kube/config, and makes it the current
context. Other entries are preserved.`,
		Example: "  freehold kubeconfig prod --merge && kubectl get nodes\n  freehold kubeconfig prod --file prod.kubeconfig --ttl 8h",
	}
	o := a.credentialFlags(cmd)
	merge := cmd.Flags().Bool("merge", false, "merge into your kubeconfig and switch to the new context")
	contextName := cmd.Flags().String("context-name", "", "with --merge, the name of the context; default: the tenant's name")
	overwrite := cmd.Flags().Bool("overwrite", false, "with --merge, replace a context of the same name that points to another cluster")
	cmd.MarkFlagsMutuallyExclusive("merge", "file", "output")
	return a.tenantVerb(cmd, 1, func(ctx context.Context, c *client.Client, args []string) error {
		data, err := c.Kubeconfig(ctx, args[0], o.ArtifactOptions)
		if err != nil {
			return err
		}
		if !*merge {
			return a.writeCredential(o, data)
		}
		path := a.kubeconfigPath()
		name := cmp.Or(*contextName, args[0])
		if err := mergeKubeconfig(path, data, name, *overwrite); err != nil {
			return err
		}
		a.Notef("Merged into %s; the current context is %q.\n", path, name)
		return nil
	})
}

func (a *app) talosconfigCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "talosconfig TENANT",
		Short:   "Issue a talosconfig for a tenant's machines",
		Example: "  freehold talosconfig prod --file talosconfig && talosctl --talosconfig talosconfig version",
	}
	o := a.credentialFlags(cmd)
	return a.tenantVerb(cmd, 1, func(ctx context.Context, c *client.Client, args []string) error {
		data, err := c.Talosconfig(ctx, args[0], o.ArtifactOptions)
		if err != nil {
			return err
		}
		return a.writeCredential(o, data)
	})
}

func (a *app) writeCredential(o *credentialOptions, data []byte) error {
	switch {
	case o.output.Structured():
		var value any
		if err := yaml.Unmarshal(data, &value); err != nil {
			return fmt.Errorf("parse the credentials from the server: %w", err)
		}
		return o.output.Print(value)
	case o.file == "" || o.file == "-":
		_, err := a.Out.Write(data)
		return err
	}
	if err := config.WriteSecret(o.file, data); err != nil {
		return err
	}
	a.Notef("Wrote %s.\n", o.file)
	return nil
}

func (a *app) kubeconfigPath() string {
	for _, p := range filepath.SplitList(a.Getenv("KUBECONFIG")) {
		if p != "" {
			return p
		}
	}
	return filepath.Join(config.Home(a.Getenv), ".kube", "config")
}

// mergeKubeconfig adds the current context of data to the file under the given name and makes it
// current. Unless overwrite is set, it replaces an existing context only for the same cluster.
func mergeKubeconfig(path string, data []byte, name string, overwrite bool) error {
	issued, err := clientcmd.Load(data)
	if err != nil {
		return fmt.Errorf("parse the kubeconfig from the server: %w", err)
	}
	from, ok := issued.Contexts[issued.CurrentContext]
	if !ok || issued.Clusters[from.Cluster] == nil || issued.AuthInfos[from.AuthInfo] == nil {
		return errors.New("the server's kubeconfig has no current context")
	}
	unlock, err := lockKubeconfig(path)
	if err != nil {
		return err
	}
	defer unlock()
	existing, err := clientcmd.LoadFromFile(path)
	switch {
	case errors.Is(err, os.ErrNotExist):
		existing = clientapi.NewConfig()
	case err != nil:
		return fmt.Errorf("parse %s: %w", path, err)
	}
	cluster := issued.Clusters[from.Cluster]
	user := issued.AuthInfos[from.AuthInfo]
	clusterName, userName := name, "freehold-"+name
	if old, ok := existing.Contexts[name]; ok {
		if !overwrite && !sameCluster(existing.Clusters[old.Cluster], cluster) {
			return fmt.Errorf("context %[2]q in %[1]s points to another cluster; use --context-name or --overwrite", path, name)
		}
		clusterName = cmp.Or(old.Cluster, clusterName)
		userName = cmp.Or(old.AuthInfo, userName)
	}
	clusterName = freeName(clusterName, name, existing.Contexts, existing.Clusters, func(c *clientapi.Context) string { return c.Cluster })
	userName = freeName(userName, name, existing.Contexts, existing.AuthInfos, func(c *clientapi.Context) string { return c.AuthInfo })
	existing.Clusters[clusterName] = cluster
	existing.AuthInfos[userName] = user
	next := from.DeepCopy()
	next.Cluster, next.AuthInfo = clusterName, userName
	existing.Contexts[name] = next
	existing.CurrentContext = name
	out, err := clientcmd.Write(*existing)
	if err != nil {
		return fmt.Errorf("encode the merged kubeconfig: %w", err)
	}
	return config.WriteSecret(path, out)
}

// freeName returns a key of entries, based on preferred, that is unused or is referenced only by
// the context named owner.
func freeName[T any](preferred, owner string, contexts map[string]*clientapi.Context, entries map[string]*T, ref func(*clientapi.Context) string) string {
	referrers := map[string][]string{}
	for name, c := range contexts {
		referrers[ref(c)] = append(referrers[ref(c)], name)
	}
	name := preferred
	for n := 2; ; n++ {
		unused := entries[name] == nil && referrers[name] == nil
		if unused || slices.Equal(referrers[name], []string{owner}) {
			return name
		}
		name = fmt.Sprintf("%s-%d", preferred, n)
	}
}

func sameCluster(a, b *clientapi.Cluster) bool {
	if a == nil || a.Server == b.Server {
		return true
	}
	return len(a.CertificateAuthorityData) > 0 && bytes.Equal(a.CertificateAuthorityData, b.CertificateAuthorityData)
}

// lockKubeconfig takes the lock file that kubectl uses.
func lockKubeconfig(path string) (unlock func(), err error) {
	// filepath.Dir would remove "link/..", which names another directory if link is a symbolic link.
	dir, _ := filepath.Split(path)
	if err := os.MkdirAll(cmp.Or(dir, "."), 0o750); err != nil {
		return nil, fmt.Errorf("create the kubeconfig directory: %w", err)
	}
	lock := path + ".lock"
	deadline := time.Now().Add(3 * time.Second)
	for {
		f, err := os.OpenFile(lock, os.O_CREATE|os.O_EXCL, 0)
		if err == nil {
			_ = f.Close()
			return func() { _ = os.Remove(lock) }, nil
		}
		if !errors.Is(err, os.ErrExist) {
			return nil, fmt.Errorf("lock the kubeconfig: %w", err)
		}
		if time.Now().After(deadline) {
			return nil, fmt.Errorf("%s is locked by another process; if none is running, remove %s", path, lock)
		}
		<-time.After(20 * time.Millisecond)
	}
}
