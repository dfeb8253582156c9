package sandbox

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/agent"
	"freehold.dev/freehold/internal/agent/engine/process"
)

// localNode is the name of the sandbox's own node.
const localNode = "local"

// registerLocalNode registers the local node and returns an enrollment token. The agent enrolls
// at every start, because the server's address may have changed.
func registerLocalNode(ctx context.Context, h client.Hub) (token string, err error) {
	labels := map[string]string{"freehold.dev/sandbox": "true"}
	got, err := h.RegisterNode(ctx, hubv1.NodeRegistration{NodeID: localNode, Labels: labels}, client.MutationOptions{})
	if client.IsConflict(err) {
		got, err = h.RenewEnrollment(ctx, localNode, 0, client.MutationOptions{})
	}
	var apiErr *client.Error
	if errors.As(err, &apiErr) && apiErr.Reason == hubv1.CodeNodeDeleting {
		// The sandbox stopped while the node was being deleted.
		const force = true
		if _, err := h.DeleteNode(ctx, localNode, force, client.MutationOptions{}); err != nil && !client.IsNotFound(err) {
			return "", fmt.Errorf("finish deleting node %s: %w", localNode, err)
		}
		got, err = h.RegisterNode(ctx, hubv1.NodeRegistration{NodeID: localNode, Labels: labels}, client.MutationOptions{})
	}
	if err != nil {
		return "", fmt.Errorf("register node %s: %w", localNode, err)
	}
	return got.EnrollmentToken, nil
}

// runLocalNode runs the local node's agent until ctx is canceled.
func (s *sandbox) runLocalNode(ctx context.Context, token string) error {
	self, err := os.Executable()
	if err != nil {
		return fmt.Errorf("locate the freehold binary: %w", err)
	}
	c := agent.Config{
		Data: s.config.Data.Join("node"), Version: s.config.Version, Logger: s.Logger.With("node", localNode),
		SuperviseCommand: []string{self, "supervise"}, HostCommand: []string{self, "stream-host"},
		Environment: os.LookupEnv, BaseEnvironment: process.BaseEnv(os.Environ()),
		Enrollment:        &agent.Enrollment{Server: s.URL, NodeID: localNode, Token: token},
		StopStreamsOnExit: true,
	}
	if err := os.MkdirAll(filepath.Join(c.Data, "secrets"), 0o700); err != nil {
		return fmt.Errorf("create directory of node %s: %w", localNode, err)
	}
	if err := agent.Run(ctx, c); err != nil {
		return fmt.Errorf("node %s: %w", localNode, err)
	}
	return nil
}
