package support

import (
	"encoding/json"
	"regexp"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/util/sets"
	"sigs.k8s.io/yaml"
)

func fieldSet(names string) sets.Set[string] { return sets.New(strings.Fields(names)...) }

// The fields that a bundle has, by their JSON names. Numbers, booleans and times need no entry. A string
// in any other field is omitted, so a new field or kind is safe until someone lists it here.
var (
	// identifierFields hold names, addresses, versions and enumerations.
	identifierFields = fieldSet(`
		apiVersion kind name uid parent displayName title finalizers id type status state phase stage reason health result code class
		action mode role trigger policy engine level component controller operation method step resource addon condition
		tenant machine host hosts node vm virtualMachine virtualMachineID volume volumes stream rollout rollouts migration snapshot backup
		restore run user replica leader peer source destination from failedOn refusedBy strayCopies unprotected leaving targetMachine
		node_id stream_id request_id correlationId intent_id attempt_id convergence convergence_reason capabilities
		address addresses remote meshIPv4 publicIPv4 mac hostname managementAddress loadBalancerAddress controlPlaneVIP ranges
		network addressPool reservedAddress bridge podNetwork serviceNetwork protocol egress
		storagePool formerStoragePool targetStoragePool device deviceName disk installDisk catalog image providerClass
		version goVersion openTofu platform architecture agent_version talosVersion requestedTalosVersion kubernetesVersion
		configContract config_version configVersion healthy_config_version metald qemu kernel go accelerator
		power firmware machineType diskBus nicModel bootOrder failover scheduling namespace
		driver model display delivery resolution targetRole nodeGroup displayStage service requestedBy approvedBy tfType`)
	// textFields hold messages, which can quote anything.
	textFields = fieldSet(`
		message msg advice error lastError apiServerError failure refusal blocked cause panic stack path field
		controlPlaneEndpoint serverURL renewalError last_error warning`)
	// specStructures are the parts of specs whose keys Freehold defines. A user may have chosen the keys of any other.
	specStructures = fieldSet(`network nics hardware cdroms volumes placement ports addons chart plugins cni csi ceph retention repair replicas`)
	// userFields hold copies of what users have supplied, even outside a spec.
	userFields = fieldSet(`annotations entry`)

	// logNames are the attributes of log lines that name an object, which may no longer exist, or a request.
	logNames = fieldSet(`request_id tenant machine host node vm volume stream rollout migration snapshot replica leader run attempt channel rotation`)
	// logTexts are the attributes that are messages, in addition to the identifier and text fields.
	logTexts = fieldSet(`key object to dir file endpoint server retry_in took waited startup_time timeout`)
)

var (
	identifier = regexp.MustCompile(`^[\w.:/+~-]{0,253}$`)
	// digest matches the ID of a schematic, with which anyone can get its kernel arguments from the Image Factory.
	digest = regexp.MustCompile(`[[:xdigit:]]{64}`)
	// changedField matches the outermost fields that a Changed event names.
	changedField = regexp.MustCompile(`(?:^|, )((?:spec|desired)\.\w+|label\b)`)
)

// freeText is a message. It is filtered when it is encoded, by which time the filter has seen all objects.
type freeText struct {
	filter *filter
	text   string
}

// MarshalText implements [encoding.TextMarshaler].
func (t freeText) MarshalText() ([]byte, error) { return []byte(t.filter.text(t.text)), nil }

// document returns what a bundle may have of v, which must be an API type.
func (f *filter) document(v any) any {
	encoded, _ := json.Marshal(v) // it was decoded from JSON
	var tree any
	_ = json.Unmarshal(encoded, &tree)
	return f.field("", tree, false)
}

// field returns what a bundle may have of a field's decoded value.
func (f *filter) field(name string, value any, inSpec bool) any {
	switch value := value.(type) {
	case []any:
		items := make([]any, len(value))
		for i, item := range value {
			items[i] = f.field(name, item, inSpec)
		}
		return items
	case map[string]any:
		return f.object(name, value, inSpec)
	case string:
		return f.stringField(name, value, inSpec)
	}
	return value
}

func (f *filter) object(name string, fields map[string]any, inSpec bool) any {
	if name == "labels" && !inSpec {
		return f.labels(fields)
	}
	if name == "configSchema" && !inSpec {
		f.hideDefaults(fields)
		return omitted
	}
	isFreeForm := userFields.Has(name) || (inSpec && !specStructures.Has(name))
	if isFreeForm && len(fields) > 0 {
		f.hideAll(name, fields)
		return omitted
	}
	kept := map[string]any{}
	for key, value := range fields {
		kept[key] = f.field(key, value, inSpec || name == "spec")
	}
	return kept
}

func (f *filter) stringField(name, value string, inSpec bool) any {
	switch {
	case value == "" || isTime(value):
		return value
	case identifierFields.Has(name) && isIdentifier(value):
		f.names[value] = true
		return value
	case inSpec:
		f.hideAll(name, value)
		return omitted
	case identifierFields.Has(name) || textFields.Has(name):
		return freeText{f, value}
	}
	f.hide(value)
	return omitted
}

func isIdentifier(value string) bool {
	return identifier.MatchString(value) && !strings.Contains(value, "//") && !digest.MatchString(value)
}

// labels keeps all keys, but only the values of Freehold's own labels.
func (f *filter) labels(labels map[string]any) any {
	kept := map[string]any{}
	for key, value := range labels {
		name := "label"
		if strings.HasPrefix(key, "freehold.dev/") || strings.HasPrefix(key, "rezuscloud.io/") {
			name = "name"
		}
		kept[key] = f.field(name, value, false)
	}
	return kept
}

// hideAll makes all strings in the value of a field private.
func (f *filter) hideAll(name string, value any) {
	switch value := value.(type) {
	case []any:
		for _, item := range value {
			f.hideAll(name, item)
		}
	case map[string]any:
		for key, item := range value {
			f.hideAll(key, item)
		}
	case string:
		f.hide(value)
		f.hideValue(value, minValue)
		if credentialHint.MatchString(name) {
			f.hideValue(value, minCredential)
		}
		if decoded, ok := decodeText(value); ok {
			f.hideAll(name, decoded)
		}
	}
}

// hideDefaults shows the filter the defaults in a provider's JSON Schema, which the operator can set. The rest is
// Freehold's own text, and hiding that would remove words such as "configuration" from every message.
func (f *filter) hideDefaults(schema any) {
	switch schema := schema.(type) {
	case []any:
		for _, item := range schema {
			f.hideDefaults(item)
		}
	case map[string]any:
		for key, value := range schema {
			if key == "default" {
				f.field(key, value, false)
			} else {
				f.hideDefaults(value)
			}
		}
	}
}

// hideConfig makes the values in a stream's config private, like those in a spec.
func (f *filter) hideConfig(content string) {
	f.hide(content)
	var config any
	if yaml.Unmarshal([]byte(content), &config) == nil {
		f.hideAll("", config)
	}
}

// changedFields reduces the message of a Changed event to the names of the fields. The message also has
// their values, which the filter does not know if they have changed again.
func changedFields(message string) string {
	var fields []string
	for _, match := range changedField.FindAllStringSubmatch(message, -1) {
		fields = append(fields, match[1])
	}
	return strings.TrimSpace(strings.Join(slices.Compact(fields), ", ") + " changed")
}

// processLog returns what a bundle may have of the log of a Freehold program. Lines that are not JSON,
// such as those of a crash, count as text.
func (f *filter) processLog(lines []string) []byte {
	var log []byte
	for _, line := range lines {
		var record map[string]any
		if json.Unmarshal([]byte(line), &record) != nil {
			log = append(log, strings.TrimSuffix(f.text(line), "\n")+"\n"...)
			continue
		}
		attrs := map[string]any{}
		for key, value := range record {
			if f.isOrdinary(key) {
				attrs[key] = f.attribute(key, value)
			}
		}
		// Unlike a map, the struct keeps the time and the message at the start of the line.
		entry := struct {
			Time  any `json:"time"`
			Level any `json:"level"`
			Msg   any `json:"msg"`
			Attrs any `json:"attrs"`
		}{attrs["time"], attrs["level"], attrs["msg"], attrs}
		for _, key := range []string{"time", "level", "msg"} {
			delete(attrs, key)
		}
		encoded, _ := json.Marshal(entry) // it was decoded from JSON
		log = append(append(log, encoded...), '\n')
	}
	return log
}

// attribute returns what a bundle may have of an attribute of a log line. Unlike the fields of objects,
// attributes have not been validated, so the filter learns no names from them.
func (f *filter) attribute(name string, value any) any {
	switch value := value.(type) {
	case bool, float64, nil:
		return value
	case string:
		switch {
		case isTime(value) || (logNames.Has(name) && isIdentifier(value)):
			return value
		case name == "user" && !f.names[value]:
			return omitted // a failed login can have the password here
		case identifierFields.Has(name) || textFields.Has(name) || logTexts.Has(name):
			return f.text(value)
		}
	}
	return omitted
}

func isTime(value string) bool {
	_, err := time.Parse(time.RFC3339, value)
	return err == nil
}
