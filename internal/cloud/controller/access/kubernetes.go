package access

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// ErrNoCredentials means that the Kubernetes API was not contacted, so its health is unknown.
var ErrNoCredentials = errors.New("no Kubernetes credentials")

// Kubernetes returns an admin client for the tenant's Kubernetes API. If the endpoint is not ready
// within timeout, it tries the control-plane machines. The caller must close the client.
func (c *Cache) Kubernetes(ctx context.Context, s *cluster.Snapshot, timeout time.Duration) (*kubeprobe.Client, error) {
	creds, err := c.Credentials(ctx, s.Tenant.Name)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrNoCredentials, err)
	}
	creds.Kubernetes.Endpoint = cloud.EndpointOf(s.Tenant)
	targets := []kubeprobe.Target{creds.Kubernetes}
	for _, m := range s.ControlPlane() {
		target := creds.APIServerOn(m)
		if m.Status.Connected && target.Endpoint != creds.Kubernetes.Endpoint {
			targets = append(targets, target)
		}
	}
	var problem string
	for _, target := range targets {
		client, err := kubeprobe.NewClient(target)
		if err != nil {
			return nil, err
		}
		result := client.Probe(ctx, timeout)
		if result.Ready {
			return client, nil
		}
		client.Close()
		problem = cmp.Or(problem, result.Message)
	}
	return nil, errors.New(problem)
}

// WithNode calls f with the Node of the named host, if there is one. timeout is as for [Cache.Kubernetes].
func (c *Cache) WithNode(
	ctx context.Context, s *cluster.Snapshot, hostname string, timeout time.Duration, f func(*kubeprobe.Client, *kubeprobe.Node) error,
) error {
	client, err := c.Kubernetes(ctx, s, timeout)
	if err != nil {
		return err
	}
	defer client.Close()
	node, err := client.Node(ctx, hostname)
	if err != nil || node == nil {
		return err
	}
	return f(client, node)
}

// ProbeAPIServer reports whether the API server on the control-plane machine m is ready.
func (c *Cache) ProbeAPIServer(ctx context.Context, m *cloud.Machine, timeout time.Duration) kubeprobe.Result {
	creds, err := c.Credentials(ctx, m.Labels[cloudv1.LabelTenant])
	if err != nil {
		return kubeprobe.Result{Message: err.Error()}
	}
	return kubeprobe.Probe(ctx, creds.APIServerOn(m), timeout)
}

// APIServerOn returns the API server on the control-plane machine m. The machine's address may be a DNS
// name or a translated address that its certificate lacks, so the target expects the in-cluster name.
func (c Credentials) APIServerOn(m *cloud.Machine) kubeprobe.Target {
	target := c.Kubernetes
	target.Endpoint = cloud.EndpointAt(cloud.HostOf(m))
	target.ServerName = "kubernetes.default.svc"
	return target
}

// RunningContainers calls [machineapi.Client.RunningContainers] on m.
func (c *Cache) RunningContainers(ctx context.Context, m *cloud.Machine) (running machineapi.Containers, err error) {
	err = c.Call(ctx, m, func(client *machineapi.Client) (err error) {
		running, err = client.RunningContainers(ctx)
		return err
	})
	return running, err
}
