package machineapi

import (
	"context"
	"errors"
	"fmt"

	"github.com/siderolabs/talos/pkg/machinery/api/common"
	machinepb "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"github.com/siderolabs/talos/pkg/machinery/constants"
)

// These bound what a compromised machine can make the server retain.
const (
	maxContainers        = 10_000
	maxContainerIDLength = 64
)

// RunningContainers returns the container runtime's IDs of the Kubernetes containers that are running.
// The error wraps [errors.ErrUnsupported] if the machine's Talos is too old to report those IDs.
func (c *Client) RunningContainers(ctx context.Context) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	request := &machinepb.ContainersRequest{Namespace: constants.K8sContainerdNamespace, Driver: common.ContainerDriver_CRI}
	resp, err := client.FilterMessages(c.machine.Containers(ctx, request))
	if err != nil {
		return nil, c.classify(ctx, "list containers", err)
	}
	var ids []string
	for _, m := range resp.GetMessages() {
		for _, container := range m.GetContainers() {
			if container.GetStatus() != "CONTAINER_RUNNING" {
				continue
			}
			if container.GetInternalId() == "" {
				return nil, fmt.Errorf("list the IDs of containers: %w", errors.ErrUnsupported)
			}
			if len(ids) == maxContainers {
				return nil, fmt.Errorf("the machine reports more than %d running containers", maxContainers)
			}
			ids = append(ids, fmt.Sprintf("%.*s", maxContainerIDLength, container.GetInternalId()))
		}
	}
	return ids, nil
}
