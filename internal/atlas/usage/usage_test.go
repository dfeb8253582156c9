package usage

import (
	"context"
	"log/slog"
	"reflect"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/bubble"
)

var noon = time.Date(2030, 1, 1, 12, 0, 0, 0, time.UTC)

func minute(n int) time.Time { return noon.Add(time.Duration(n) * time.Minute) }

func TestBetween(t *testing.T) {
	count := func(cpu float64, n int64) metalv1.Usage {
		return metalv1.Usage{
			CPUSeconds: cpu, MemoryBytes: 7, Disk: &metalv1.DiskUsage{ReadBytes: n, WriteBytes: 2 * n},
			Network: &metalv1.NetworkUsage{ReceivedBytes: uint64(3 * n), SentBytes: uint64(4 * n)},
		}
	}
	old := counters{Usage: count(10, 60)}
	total, got := between(
		reading{noon, map[string]counters{"steady": old, "hung": old, "devices reset": old, "crashed": old, "restarted": old, "gone": old}},
		reading{minute(1), map[string]counters{
			"steady":        {Usage: count(40, 120)},
			"hung":          {Usage: metalv1.Usage{CPUSeconds: 40, MemoryBytes: 7}},
			"devices reset": {Usage: count(40, 0)},
			"crashed":       {Usage: count(1, 120)},
			"restarted":     {Usage: count(40, 120), startedAt: noon},
			"new":           {Usage: count(40, 120)},
		}})
	partial := sample{Start: noon, End: minute(1), CPUMillicores: 500, MemoryBytes: 7}
	full := partial
	full.Disk, full.Network = &atlasv1.ByteRate{In: 1, Out: 2}, &atlasv1.ByteRate{In: 3, Out: 4}
	if want := map[string]sample{"steady": full, "hung": partial, "devices reset": partial}; !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
	full.CPUMillicores, full.MemoryBytes = 1500, 42
	if !reflect.DeepEqual(total, full) {
		t.Errorf("total: %+v, want %+v", total, full)
	}
}

func gaps(samples []sample) (lengths []time.Duration) {
	for i := 1; i < len(samples); i++ {
		if d := samples[i].Start.Sub(samples[i-1].End); d != 0 {
			lengths = append(lengths, d)
		}
	}
	return lengths
}

func TestHistoryIsBoundedAndKeepsGaps(t *testing.T) {
	const minutes = 26 * 60
	atlastest.NewRegion(t).Update(func(tx store.Tx) error {
		add := func(uid string, end int) {
			s := sample{Start: minute(end - 1), End: minute(end), CPUMillicores: int64(end%10) * 100}
			if err := appendSample(tx, fineTable, uid, s); err != nil {
				t.Error(err)
			}
		}
		add("vm", 100*minutes) // a wrong clock
		add("deleted", 0)
		for n := range minutes {
			if n != 604 {
				add("vm", n)
			}
			if n%30 == 29 {
				if err := compact(tx, minute(n)); err != nil {
					return err
				}
			}
		}
		add("vm", minutes-1) // a second leader
		fine, _ := tx.Scan(fineTable, store.Scan{})
		coarse, _ := tx.Scan(coarseTable, store.Scan{})
		if len(fine) > 71 || len(coarse) > 140 || coarse[0].Key != "vm" {
			t.Errorf("%d fine and %d coarse rows, the first of %s", len(fine), len(coarse), coarse[0].Key)
		}
		got, err := history(tx, "vm", minute(minutes-1))
		if span := got[len(got)-1].End.Sub(got[0].Start); span != coarseRetention || got[0].CPUMillicores != 450 {
			t.Errorf("the history covers %s, from %+v", span, got[0])
		}
		if !reflect.DeepEqual(gaps(got), []time.Duration{time.Minute}) {
			t.Errorf("gaps: %v", gaps(got))
		}
		return err
	})
}

func TestHistorySurvivesARestart(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := atlastest.NewRegion(t)
		r.AddHost("h1", atlastest.Capacity(4096))
		vm := r.AddVM("web", "h1")
		revision := r.Revision()
		for range 2 {
			ctx, cancel := context.WithTimeout(t.Context(), 150*time.Second)
			s := Service{Store: r.Store, Connect: r.Connect, Logger: slog.New(slog.DiscardHandler)}
			s.Run(ctx)
			cancel()
		}
		r.View(func(reader store.Reader) error {
			got, err := history(reader, vm.UID, time.Now())
			if len(got) != 4 || !reflect.DeepEqual(gaps(got), []time.Duration{30 * time.Second}) {
				t.Errorf("history: %+v", got)
			}
			return err
		})
		if r.Revision() != revision {
			t.Error("recording changed an object")
		}
	})
}
