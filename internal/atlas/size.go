package atlas

import "fmt"

// FormatMiB formats a size for a message: in GiB if two decimals are exact, and otherwise in MiB.
func FormatMiB(n int64) string {
	if n >= 1024 && n%256 == 0 {
		return fmt.Sprintf("%.15g GiB", float64(n)/1024)
	}
	return fmt.Sprintf("%d MiB", n)
}
