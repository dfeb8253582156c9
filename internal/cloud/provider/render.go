package provider

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// Tags on provisioned machines, holding the tenant UID, slot key and config fingerprint.
const (
	tagTenant      = "freehold-tenant"
	tagSlot        = "freehold-slot"
	tagFingerprint = "freehold-config"
)

// fingerprint hashes a config struct. Fingerprints are stored on machines, so changing the struct's
// field order or JSON tags would mark every machine as outdated.
func fingerprint(config any) string {
	raw, err := json.Marshal(config)
	if err != nil {
		return ""
	}
	sum := sha256.Sum256(raw)
	return hex.EncodeToString(sum[:8])
}

// identifier converts a node group name to a resource name, which cannot start with a digit.
func identifier(group string) string {
	if group != "" && group[0] >= '0' && group[0] <= '9' {
		return "_" + group
	}
	return group
}

// nodes returns the addresses of the slots whose machines exist.
func nodes(g Group) map[string]Node {
	out := map[string]Node{}
	for _, s := range g.Slots {
		if a, err := cloudv1.ParseMachineAddress(s.Address); err == nil {
			out[s.Key] = Node{Node: a.Host, Endpoint: endpoint(a)}
		}
	}
	return out
}

func untrackedSlots(slots []Slot) []string {
	var out []string
	for _, s := range slots {
		if s.Untracked {
			out = append(out, s.Key)
		}
	}
	return out
}

func setOf(slots []string) string {
	list, _ := json.Marshal(append([]string{}, slots...)) // A nil slice would encode as null.
	return fmt.Sprintf("${toset(%s)}", list)
}

// forEach returns a for_each expression for the desired slots, plus the surplus slots that exist.
// found is an expression for the keys of the slots that exist.
func forEach(slots []Slot, found string) string {
	var wanted, surplus []string
	for _, s := range slots {
		if s.Surplus {
			surplus = append(surplus, s.Key)
		} else {
			wanted = append(wanted, s.Key)
		}
	}
	if len(surplus) == 0 {
		return setOf(wanted)
	}
	wantedList, _ := json.Marshal(append([]string{}, wanted...))
	surplusList, _ := json.Marshal(surplus)
	return fmt.Sprintf("${toset(concat(%s, [for s in %s : s if contains(%s, s)]))}", wantedList, surplusList, found)
}

// importBlock returns an import block for resource. ids is an expression that maps slot keys to
// IDs.
func importBlock(resource, ids string) map[string]any {
	return map[string]any{"for_each": "${" + ids + "}", "to": resource + "[each.key]", "id": "${each.value}"}
}

// ConfigurationData returns the body of a talos_machine_configuration data source. inputs is an
// expression like [Group.Inputs].
func ConfigurationData(inputs string) map[string]any {
	body := map[string]any{"machine_secrets": "${talos_machine_secrets.cluster.machine_secrets}", "docs": false, "examples": false}
	for _, name := range []string{"cluster_name", "cluster_endpoint", "machine_type", "talos_version", "kubernetes_version", "config_patches"} {
		body[name] = "${" + inputs + "." + name + "}"
	}
	return body
}
