package qemu

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qmp"
	"freehold.dev/freehold/internal/metal/vm"
)

// expandCPU returns the explicit form of a QEMU CPU model under an accelerator. The model "max" has
// every feature that the host supports and that can be migrated.
func expandCPU(ctx context.Context, binary string, accelerator vm.Accelerator, model string) (vm.CPU, error) {
	name, err := json.Marshal(model)
	if err != nil {
		return vm.CPU{}, fmt.Errorf("encode CPU model %q: %w", model, err)
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, binary, "-machine", "none", "-accel", string(accelerator),
		"-nodefaults", "-no-user-config", "-display", "none", "-qmp", "stdio")
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	// The pipe stays open, because QEMU discards queued commands at the end of its input.
	stdin, err := cmd.StdinPipe()
	if err != nil {
		return vm.CPU{}, fmt.Errorf("open QEMU's standard input: %w", err)
	}
	_, _ = fmt.Fprintf(stdin, `{"execute": "qmp_capabilities"}
		{"execute": "query-cpu-model-expansion", "arguments": {"type": "static", "model": {"name": %s}}, "id": 1}
		{"execute": "quit"}`, name)
	output, err := cmd.Output()
	if err != nil {
		return vm.CPU{}, fmt.Errorf("expand CPU model %q: %w: %s", model, err, bytes.TrimSpace(stderr.Bytes()))
	}
	cpu, err := parseExpansion(output)
	if err != nil {
		return vm.CPU{}, fmt.Errorf("expand CPU model %q: %w", model, err)
	}
	return cpu, nil
}

// parseExpansion finds the reply with ID 1 in a QMP transcript and converts it.
func parseExpansion(transcript []byte) (vm.CPU, error) {
	for line := range bytes.Lines(transcript) {
		var reply struct {
			ID     int
			Error  *qmp.Error
			Return struct {
				Model struct{ Props map[string]any }
			}
		}
		if json.Unmarshal(line, &reply) != nil || reply.ID != 1 {
			continue
		}
		if reply.Error != nil {
			return vm.CPU{}, errors.New(reply.Error.Desc)
		}
		props := reply.Return.Model.Props
		var features []string
		for name, value := range props {
			// Named AMD models have topoext, but "max" never does, so no host would seem to support
			// those models. Omit topoext: it only describes hardware threads, which VMs do not have.
			if enabled, _ := value.(bool); enabled && name != "topoext" {
				features = append(features, name)
			}
		}
		slices.Sort(features)
		text := func(name string) string {
			s, _ := props[name].(string)
			return s
		}
		number := func(name string) float64 {
			n, _ := props[name].(float64)
			return n
		}
		return vm.CPU{
			Vendor: text("vendor"), Name: text("model-id"),
			Family: int(number("family")), Model: int(number("model")), Stepping: int(number("stepping")),
			Level: uint32(number("min-level")), ExtendedLevel: uint32(number("min-xlevel")),
			Features: strings.Join(features, " "),
		}, nil
	}
	return vm.CPU{}, errors.New("no reply from QEMU")
}

// missingFeatures returns the features that are in want but not in have.
func missingFeatures(want, have vm.CPU) []string {
	available := strings.Fields(have.Features)
	return slices.DeleteFunc(strings.Fields(want.Features), func(f string) bool { return slices.Contains(available, f) })
}

// cpuOption returns the value of -cpu. The model "base" has no features and is the same in every
// QEMU version. With "enforce", QEMU fails instead of dropping a feature that the host lacks.
func cpuOption(c vm.CPU, memoryMiB int) string {
	text := strings.NewReplacer(",", " ").Replace // -cpu has no way to escape a comma
	var b strings.Builder
	fmt.Fprintf(&b, "base,enforce=on,vendor=%s,model-id=%s,family=%d,model=%d,stepping=%d,min-level=%d,min-xlevel=%d",
		text(c.Vendor), text(c.Name), c.Family, c.Model, c.Stepping, c.Level, c.ExtendedLevel)
	if memoryMiB > 512<<10 {
		b.WriteString(",phys-bits=43") // the default of 40 bits addresses 1 TiB, including devices
	}
	for feature := range strings.FieldsSeq(c.Features) {
		b.WriteString("," + feature + "=on")
	}
	return b.String()
}
