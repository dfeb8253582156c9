package cmdutil

import (
	"errors"
	"math"
	"regexp"
	"strconv"
	"strings"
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

// ParseCPUs converts "1.5" or "1500m" to millicores.
func ParseCPUs(text string) (int64, error) {
	if n, ok := parseQuantity(text, map[string]float64{"": 1000, "m": 1}); ok {
		return n, nil
	}
	return 0, errors.New("must be a number of CPUs, such as 2, 1.5 or 500m")
}

// ParseSize converts "2Gi" to MiB. As in QEMU, "2G" means the same.
func ParseSize(text string) (int64, error) {
	// Reduce "2GiB", "2Gi" and "2GB" to "2G".
	normalized := strings.TrimSuffix(strings.ToUpper(text), "B")
	normalized = strings.TrimSuffix(normalized, "I")
	if n, ok := parseQuantity(normalized, map[string]float64{"M": 1, "G": 1 << 10, "T": 1 << 20}); ok {
		return n, nil
	}
	return 0, errors.New("must be a whole number of MiB with a unit, such as 512Mi, 1.5Gi or 1Ti")
}
