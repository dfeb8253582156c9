package cloud

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/spf13/cobra"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

func TestLimitFlags(t *testing.T) {
	for args, want := range map[string]*cloudv1.Limits{
		"--max-storage 2Gi --max-volumes 0":      {StorageMiB: new(int64(2048)), Volumes: new(int64(0))},
		"--max-storage 0 --max-load-balancers 3": {StorageMiB: new(int64(0)), LoadBalancers: new(int64(3))},
		"--max-storage 5":                        nil,
		"--max-volumes -1":                       nil,
	} {
		cmd, got := new(cobra.Command), new(cloudv1.Limits)
		limitFlags(cmd, got)
		if cmd.ParseFlags(strings.Fields(args)) != nil {
			got = nil
		}
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("%s: %s", args, diff)
		}
	}
}
