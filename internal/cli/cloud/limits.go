package cloud

import (
	"errors"
	"strconv"

	"github.com/spf13/cobra"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

// limitFlags defines a flag for each of a tenant's limits. An omitted flag leaves its limit nil.
func limitFlags(cmd *cobra.Command, limits *cloudv1.Limits) {
	define := func(name, usage string, limit **int64, parse func(string) (int64, error)) {
		cmd.Flags().Func(name, usage, func(text string) error {
			n, err := parse(text)
			*limit = &n
			return err
		})
	}
	define("max-storage", "on VMs, the total `size` of the volumes that the tenant can claim; default: 1Ti", &limits.StorageMiB, parseSizeOrZero)
	define("max-volumes", "on VMs, the `number` of volumes that the tenant can claim; default: 256", &limits.Volumes, parseCount)
	define("max-load-balancers", "on VMs, the `number` of Services that can get an address; default: 8", &limits.LoadBalancers, parseCount)
}

func parseSizeOrZero(text string) (int64, error) {
	if text == "0" {
		return 0, nil
	}
	return cmdutil.ParseSize(text)
}

func parseCount(text string) (int64, error) {
	n, err := strconv.ParseInt(text, 10, 64)
	if err != nil || n < 0 {
		return 0, errors.New("must be zero or a positive whole number")
	}
	return n, nil
}
