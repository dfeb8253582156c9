package apply

import (
	"encoding/json"
	"fmt"
	"slices"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/store"
)

// ConfiguredMachine is a machine that got its configuration outside OpenTofu.
type ConfiguredMachine struct {
	Slot   string
	Node   provider.Node
	Config []byte
}

// SeedState stores the first state of a new tenant, which already contains the secrets and machines
// of an existing cluster. Unlike "tofu import", it needs no run, so it can share the transaction
// that creates the tenant.
func (s *Service) SeedState(tx store.Tx, t *cloud.Tenant, secrets *talos.Secrets, machines []ConfiguredMachine) error {
	type object = map[string]any
	client, err := clientConfiguration(secrets)
	if err != nil {
		return err
	}
	resource := func(kind, name string, instances ...object) object {
		return object{"mode": "managed", "type": kind, "name": name, "provider": `provider["registry.opentofu.org/siderolabs/talos"]`, "instances": instances}
	}
	rec := &Record{UID: t.UID, Tenant: t.Name}
	var instances []object
	for _, m := range machines {
		rec.Slots = append(rec.Slots, m.Slot)
		instances = append(instances, object{"index_key": m.Slot, "schema_version": 1, "attributes": object{
			"id": "machine_configuration_apply", "apply_mode": "auto", "resolved_apply_mode": "auto", "client_configuration": client,
			"node": m.Node.Node, "endpoint": m.Node.Endpoint, "machine_configuration_input": string(m.Config), "machine_configuration": string(m.Config),
		}})
	}
	resources, err := json.Marshal([]object{
		resource("talos_machine_secrets", "cluster", object{"schema_version": 1, "attributes": object{
			"id": "machine_secrets", "talos_version": talos.DefaultTalosVersion, "machine_secrets": secrets.MachineSecrets(), "client_configuration": client,
		}}),
		resource("talos_machine_configuration_apply", "machine", instances...),
	})
	if err != nil {
		return fmt.Errorf("encode the initial state: %w", err)
	}
	passphrase, err := ensurePassphrase(tx, s.Root, rec.UID)
	if err != nil {
		return err
	}
	body, err := tofu.NewState(resources, passphrase)
	if err != nil {
		return fmt.Errorf("create the initial state: %w", err)
	}
	slices.Sort(rec.Slots)
	rec.markDirty(rec.Slots)
	rec.ProjectedVersion = 1 // the version that putState gives to a first state
	return s.putState(tx, rec, "import", body)
}
