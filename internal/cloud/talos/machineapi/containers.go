package machineapi

import (
	"context"
	"fmt"

	"github.com/siderolabs/talos/pkg/machinery/api/common"
	machinepb "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"github.com/siderolabs/talos/pkg/machinery/constants"
)

// These bound what a compromised machine can make the server retain.
const (
	maxContainers          = 4000
	maxContainerNameLength = 400
)

// Containers is a set of Kubernetes containers, named as Talos shows them: "namespace/pod:container:id",
// where id is the first 12 characters of the container runtime's ID. Old versions of Talos omit ":id".
type Containers map[string]bool

// Has reports whether c holds a container of a pod. id is the container runtime's ID, without a scheme.
func (c Containers) Has(namespace, pod, container, id string) bool {
	name := namespace + "/" + pod + ":" + container
	return c[fmt.Sprintf("%s:%.12s", name, id)] || c[name]
}

// RunningContainers returns the Kubernetes containers that are running.
func (c *Client) RunningContainers(ctx context.Context) (Containers, error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	request := &machinepb.ContainersRequest{Namespace: constants.K8sContainerdNamespace, Driver: common.ContainerDriver_CRI}
	resp, err := client.FilterMessages(c.machine.Containers(ctx, request))
	if err != nil {
		return nil, c.classify(ctx, "list containers", err)
	}
	running := Containers{}
	for _, m := range resp.GetMessages() {
		for _, container := range m.GetContainers() {
			if container.GetStatus() != "CONTAINER_RUNNING" || len(container.GetId()) > maxContainerNameLength {
				continue
			}
			if len(running) == maxContainers {
				return nil, fmt.Errorf("the machine reports more than %d running containers", maxContainers)
			}
			running[container.GetId()] = true
		}
	}
	return running, nil
}
