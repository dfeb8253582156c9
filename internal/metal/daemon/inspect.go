package daemon

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"text/tabwriter"
	"time"

	"k8s.io/apimachinery/pkg/util/duration"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/metal/vm"
)

// ReadVMs returns the VM with the given ID, or all VMs if id is empty. It reads the database in
// baseDir directly, so it works whether or not the daemon is running.
func ReadVMs(ctx context.Context, baseDir, id string) (records []*vm.Record, err error) {
	err = baseDirFormat.Check(baseDir)
	if errors.Is(err, os.ErrPermission) {
		return nil, fmt.Errorf("%w; run this command as root", err)
	}
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	err = sqlite.Inspect(ctx, databasePath(baseDir), kinds(), func(r store.Reader) error {
		records, _, err = vm.Records.List(r, store.Query{Kind: vm.Records.Kind.Name, Name: id})
		return err
	})
	switch {
	case errors.Is(err, os.ErrNotExist):
		return nil, fmt.Errorf("no metald database in %s; set --base-dir", baseDir)
	case err != nil && os.Geteuid() != 0: // SQLite does not report permission errors as such
		return nil, fmt.Errorf("read the database in %s: %w; run this command as root", baseDir, err)
	case err == nil && id != "" && len(records) == 0:
		return nil, fmt.Errorf(`virtual machine %q not found; see "metald vm list"`, id)
	}
	return records, err
}

// PrintVMs writes a table of VMs to out.
func PrintVMs(out io.Writer, records []*vm.Record) error {
	w := tabwriter.NewWriter(out, 0, 0, 3, ' ', 0)
	_, _ = fmt.Fprintln(w, "ID\tDESIRED\tSTATE\tPHASE\tCPU\tMEMORY\tDISK\tAGE\tERROR")
	for _, r := range records {
		desired := string(r.Spec.Power)
		code := "-"
		if r.Deleting() {
			desired = "deleted"
		} else if lock := r.Spec.Lock; lock != nil {
			desired += " (locked by migration " + lock.ID + ")"
		}
		if r.Status.Error != nil {
			code = r.Status.Error.Code
		}
		_, _ = fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%dm\t%dMi\t%dMi\t%s\t%s\n", r.Name, desired, r.Status.State, r.Status.Phase,
			r.Spec.CPUMillicores, r.Spec.MemoryMiB, r.Spec.DiskMiB, duration.ShortHumanDuration(time.Since(r.CreatedAt)), code)
	}
	return w.Flush()
}
