package atlas

import (
	"errors"
	"math"
	"regexp"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
)

// maxQuantity keeps parsed amounts far from overflow. The server has lower limits.
const maxQuantity = 1 << 40

var quantity = regexp.MustCompile(`^(\d*\.?\d+)([A-Za-z]*)$`)

// parseQuantity multiplies the number in text by the factor that units gives for its suffix. ok is
// false unless the result is a positive integer of at most maxQuantity.
func parseQuantity(text string, units map[string]float64) (n int64, ok bool) {
	m := quantity.FindStringSubmatch(text)
	if m == nil {
		return 0, false
	}
	value, _ := strconv.ParseFloat(m[1], 64) // too many digits yield infinity
	value *= units[m[2]]
	whole := math.Round(value)
	return int64(whole), whole >= 1 && whole <= maxQuantity && math.Abs(value-whole) < 1e-6
}

// parseCPUs converts "1.5" or "1500m" to millicores.
func parseCPUs(text string) (int64, error) {
	if n, ok := parseQuantity(text, map[string]float64{"": 1000, "m": 1}); ok {
		return n, nil
	}
	return 0, errors.New("must be a number of CPUs, such as 2, 1.5 or 500m")
}

// parseSize converts "2Gi" to MiB. As in QEMU, "2G" means the same.
func parseSize(text string) (int64, error) {
	// Reduce "2GiB", "2Gi" and "2GB" to "2G".
	normalized := strings.TrimSuffix(strings.ToUpper(text), "B")
	normalized = strings.TrimSuffix(normalized, "I")
	if n, ok := parseQuantity(normalized, map[string]float64{"M": 1, "G": 1 << 10, "T": 1 << 20}); ok {
		return n, nil
	}
	return 0, errors.New("must be a whole number of MiB with a unit, such as 512Mi, 1.5Gi or 1Ti")
}

// resourceFlags defines --cpus, --memory and --disk. Omitted flags leave r unchanged.
func resourceFlags(cmd *cobra.Command, r *atlasv1.Resources) {
	quantityFlag(cmd, "cpus", "`number` of CPUs, such as 2 or 0.5", &r.CPUMillicores, parseCPUs)
	quantityFlag(cmd, "memory", "`size` of the memory, such as 512Mi or 2Gi", &r.MemoryMiB, parseSize)
	quantityFlag(cmd, "disk", "`size` of the disk, such as 20Gi", &r.DiskMiB, parseSize)
}

func quantityFlag(cmd *cobra.Command, name, usage string, value *int64, parse func(string) (int64, error)) {
	cmd.Flags().Func(name, usage, func(text string) (err error) {
		*value, err = parse(text)
		return err
	})
}

// nameFlag defines a flag whose value is the name of an object of the given kind.
func (a *app) nameFlag(cmd *cobra.Command, value *string, name, kind, usage string) {
	cmd.Flags().StringVar(value, name, "", usage)
	a.completeFlag(cmd, name, kind)
}

// completeFlag completes a flag with the names of a kind's objects.
func (a *app) completeFlag(cmd *cobra.Command, name, kind string) {
	complete := a.CompleteNames(kind, nil)
	_ = cmd.RegisterFlagCompletionFunc(name, func(cmd *cobra.Command, _ []string, typed string) ([]string, cobra.ShellCompDirective) {
		return complete(cmd, nil, typed) // omit the arguments, which name objects of another kind
	})
}

func labelsFlag(cmd *cobra.Command, labels *map[string]string) {
	cmd.Flags().StringToStringVar(labels, "labels", nil, "labels, as KEY=VALUE")
}
