package importer

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"reflect"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"
)

type object = map[string]any

// tree is a machine configuration as generic documents. The first is the v1alpha1 document.
type tree []object

// parseTree parses a configuration. text must be canonical, so that equal settings compare equal.
func parseTree(text []byte) (t tree, err error) {
	for d := yaml.NewDecoder(bytes.NewReader(text)); ; {
		var doc object
		if err := d.Decode(&doc); errors.Is(err, io.EOF) {
			return t, nil
		} else if err != nil {
			return nil, errors.New("the machine configuration is not valid YAML") // The cause may quote a secret.
		}
		t = append(t, doc)
	}
}

func (t tree) encode() (string, error) {
	var out strings.Builder
	e, _ := yaml.NewDumper(&out, yaml.WithV3Defaults(), yaml.WithIndent(2), yaml.WithLineWidth(-1)) // the options are valid
	for _, doc := range t {
		if err := e.Dump(doc); err != nil {
			return "", fmt.Errorf("encode config patch: %w", err)
		}
	}
	err := e.Close()
	return out.String(), err
}

// header returns the fields that identify a document.
func header(doc object) object {
	h := maps.Clone(doc)
	maps.DeleteFunc(h, func(key string, _ any) bool { return key != "apiVersion" && key != "kind" && key != "name" })
	return h
}

// find returns the document with the same header as doc, or nil.
func (t tree) find(doc object) object {
	if i := slices.IndexFunc(t, func(d object) bool { return reflect.DeepEqual(header(d), header(doc)) }); i >= 0 {
		return t[i]
	}
	return nil
}

// get returns the value at a dotted path in the v1alpha1 document, or nil.
func (t tree) get(path string) any {
	var v any = t[0]
	for key := range strings.SplitSeq(path, ".") {
		parent, _ := v.(object)
		v = parent[key]
	}
	return v
}

func (t tree) text(path string) string {
	s, _ := t.get(path).(string)
	return s
}

// with returns a copy of t with another value at a dotted path. A nil value removes the field.
func (t tree) with(path string, value any) tree {
	var set func(doc object, path string) object
	set = func(doc object, path string) object {
		out := object{}
		maps.Copy(out, doc)
		switch key, rest, nested := strings.Cut(path, "."); {
		case nested:
			child, _ := doc[key].(object)
			out[key] = set(child, rest)
		case value == nil:
			delete(out, key)
		default:
			out[key] = value
		}
		return out
	}
	return slices.Concat(tree{set(t[0], path)}, t[1:])
}

// indivisible lists the mappings that only make sense, or that Talos only merges, as a whole.
var indivisible = []string{"auditPolicy", "diskSelector", "systemDiskEncryption"}

// edits returns the two strategic merge patches that turn from into to. Removals need their own
// patch, because merging appends to lists and ignores zero values.
func edits(from, to tree) (remove, set tree) {
	add := func(patch *tree, doc, fields object) {
		if len(fields) > 0 {
			maps.Copy(fields, header(doc))
			*patch = append(*patch, fields)
		}
	}
	for _, doc := range from {
		if to.find(doc) == nil {
			add(&remove, doc, deletion())
		}
	}
	for _, doc := range to {
		removed, changed := editFields(from.find(doc), doc)
		if len(changed) > 0 && doc["provisioning"] != nil {
			// Merging clears the selector and the sizes of a volume if the patch omits them.
			changed["provisioning"] = doc["provisioning"]
		}
		add(&remove, doc, removed)
		add(&set, doc, changed)
	}
	return remove, set
}

// editSize measures how much from and to differ.
func editSize(from, to tree) int {
	remove, set := edits(from, to)
	return len(fmt.Sprint(remove, set))
}

func deletion() object { return object{"$patch": "delete"} }

// editFields is like edits, but for a single mapping.
func editFields(from, to object) (remove, set object) {
	remove, set = object{}, object{}
	for key := range from {
		if to[key] == nil && from[key] != nil {
			remove[key] = deletion()
		}
	}
	for key, want := range to {
		have := from[key]
		haveMap, wasMap := have.(object)
		wantMap, isMap := want.(object)
		haveList, wasList := have.([]any)
		wantList, _ := want.([]any)
		switch {
		case want == nil || reflect.DeepEqual(have, want):
		case have == nil || (wasList && len(haveList) == 0):
			set[key] = want
		case wasMap && isMap && !slices.Contains(indivisible, key):
			removed, changed := editFields(haveMap, wantMap)
			if len(removed) > 0 {
				remove[key] = removed
			}
			if len(changed) > 0 {
				set[key] = changed
			}
		case key == "certSANs" && len(wantList) > len(haveList) && reflect.DeepEqual(haveList, wantList[:len(haveList)]):
			set[key] = wantList[len(haveList):] // Merging appends, so only the new names are needed.
		case wasMap || wasList || isMap || reflect.ValueOf(want).IsZero():
			remove[key] = deletion()
			set[key] = want
		default:
			set[key] = want
		}
	}
	return remove, set
}

// shared returns base with the changes on which all configurations agree, except those that must
// not be copied to a machine that is added later.
func shared(base tree, configs []tree) tree {
	var out tree
	for _, doc := range slices.Concat(base, configs[0]) {
		if out.find(doc) != nil {
			continue
		}
		var values []any
		for _, c := range configs {
			values = append(values, orNil(c.find(doc)))
		}
		kind, _ := doc["kind"].(string)
		if common, ok := sharedValue(kind, orNil(base.find(doc)), values).(object); ok {
			out = append(out, common)
		}
	}
	return out
}

// orNil converts a nil map to a nil interface, so that a missing document compares equal to nil.
func orNil(doc object) any {
	if doc == nil {
		return nil
	}
	return doc
}

// sharedValue returns the parts on which all values agree, and takes the other parts from base. path
// is a path in the v1alpha1 document, with a leading dot, or else the kind of another document.
// Other documents are shared as a whole or not at all.
func sharedValue(path string, base any, values []any) any {
	first, isMap := values[0].(object)
	key := path[strings.LastIndexByte(path, '.')+1:]
	isField := strings.HasPrefix(path, ".")
	divisible := path == "" || (isField && !slices.Contains(indivisible, key))
	if !isMap || !divisible || len(first) == 0 {
		differs := func(v any) bool { return !reflect.DeepEqual(v, values[0]) }
		if machineSpecific(path, values[0]) || slices.ContainsFunc(values, differs) {
			return base
		}
		return values[0]
	}
	baseMap, _ := base.(object)
	out := object{}
	for _, key := range slices.Concat(slices.Collect(maps.Keys(baseMap)), slices.Collect(maps.Keys(first))) {
		var children []any
		for _, v := range values {
			parent, _ := v.(object)
			children = append(children, parent[key])
		}
		if v := sharedValue(path+"."+key, baseMap[key], children); v != nil {
			out[key] = v
		}
	}
	if len(out) == 0 && len(baseMap) == 0 {
		return base
	}
	if len(out) == 0 {
		return nil
	}
	return out
}

// machineSpecific reports whether a value names one machine or its hardware. Such a value is never
// shared, even if all machines agree on it, as they do if the role has only one machine.
func machineSpecific(path string, value any) bool {
	switch path {
	case ".machine.network.hostname", ".machine.install.disk", ".machine.install.image":
		return value != nil
	case ".machine.kubelet.extraArgs.node-ip", ".machine.kubelet.extraArgs.hostname-override", ".machine.kubelet.extraArgs.provider-id",
		".cluster.etcd.extraArgs.listen-metrics-urls":
		return value != nil && !strings.Contains(fmt.Sprint(value), "0.0.0.0")
	case ".machine.kubelet.nodeIP.validSubnets", ".cluster.etcd.advertisedSubnets", ".cluster.etcd.listenSubnets":
		return strings.Contains(fmt.Sprint(value), "/32") || strings.Contains(fmt.Sprint(value), "/128")
	case ".machine.network.interfaces", ".machine.install.diskSelector":
		return mentions(value, "addresses", "cidr", "hardwareAddr", "permanentAddr", "wireguard", "serial", "wwid", "uuid")
	case "HostnameConfig", "LinkConfig", "BondConfig", "BridgeConfig", "VLANConfig", "VRFConfig", "DummyLinkConfig", "WireguardConfig":
		return mentions(value, "hostname", "addresses", "hardwareAddr", "privateKey")
	case "LinkAliasConfig":
		return strings.Contains(fmt.Sprint(value), "_addr")
	}
	return false
}

// mentions reports whether value has one of the keys at any depth.
func mentions(value any, keys ...string) bool {
	switch v := value.(type) {
	case object:
		for key, child := range v {
			if slices.Contains(keys, key) || mentions(child, keys...) {
				return true
			}
		}
	case []any:
		return slices.ContainsFunc(v, func(child any) bool { return mentions(child, keys...) })
	}
	return false
}

// sameEffect reports whether two configurations differ only in what a running machine ignores: how
// to install Talos, and the order of documents of different kinds.
func sameEffect(a, b tree) bool {
	normalize := func(t tree) tree {
		t = t.with("machine.install", nil)
		slices.SortStableFunc(t[1:], func(x, y object) int { return strings.Compare(fmt.Sprint(x["kind"]), fmt.Sprint(y["kind"])) })
		return t
	}
	return reflect.DeepEqual(normalize(a), normalize(b))
}
