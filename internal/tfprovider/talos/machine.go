package talos

import (
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// machine is one Talos machine and the credentials of the cluster it should belong to.
type machine struct {
	node   string // as written in the configuration, for diagnostics
	creds  machineapi.Credentials
	target *machineapi.Target
}

func hardwareIDsArgument() schema.ListAttribute {
	return schema.ListAttribute{Optional: true, ElementType: types.StringType,
		Description: "The machine's firmware UUID and permanent MAC addresses. If set, nothing is sent to other hardware at its address"}
}

// expect restricts m to the hardware in a hardware_ids argument.
func (m *machine) expect(hardwareIDs types.List) {
	ids, _ := stringList(hardwareIDs) // All values are known during an apply.
	m.target.Identity = cloudv1.ParseIdentity(ids)
}

// newMachine returns a machine, or an error if the credentials are invalid. endpoint defaults to node.
func newMachine(node, endpoint string, creds machineapi.Credentials) (*machine, error) {
	target, err := machineapi.TCP().Target(node, endpoint, creds)
	if err != nil {
		return nil, err
	}
	return &machine{node: node, creds: creds, target: target}, nil
}
