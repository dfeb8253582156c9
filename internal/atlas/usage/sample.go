package usage

import (
	"math"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
)

type sample = atlasv1.UsageSample

// reading holds the counters of a host's VMs at one time, by the UID of the VM.
type reading struct {
	time time.Time
	vms  map[string]counters
}

type counters struct {
	metalv1.Usage
	name      string
	startedAt time.Time
}

// between returns the usage between two readings of a host: in total, and for each VM whose process
// spans both. Any other VM adds only its memory to the total.
func between(before, after reading) (total sample, vms map[string]sample) {
	period := sample{Start: before.time.UTC().Truncate(time.Millisecond), End: after.time.UTC().Truncate(time.Millisecond)}
	seconds := after.time.Sub(before.time).Seconds()
	total = period
	total.Disk, total.Network = &atlasv1.ByteRate{}, &atlasv1.ByteRate{}
	vms = map[string]sample{}
	for uid, now := range after.vms {
		total.MemoryBytes += now.MemoryBytes
		old, ok := before.vms[uid]
		if !ok || !old.startedAt.Equal(now.startedAt) || now.CPUSeconds < old.CPUSeconds {
			continue
		}
		s := period
		s.CPUMillicores = round(1000 * (now.CPUSeconds - old.CPUSeconds) / seconds)
		s.MemoryBytes = now.MemoryBytes
		if a, b := old.Disk, now.Disk; a != nil && b != nil {
			s.Disk = rate(b.ReadBytes-a.ReadBytes, b.WriteBytes-a.WriteBytes, seconds)
		}
		if a, b := old.Network, now.Network; a != nil && b != nil {
			s.Network = rate(int64(b.ReceivedBytes-a.ReceivedBytes), int64(b.SentBytes-a.SentBytes), seconds)
		}
		vms[uid] = s
		total.CPUMillicores += s.CPUMillicores
		addRate(total.Disk, s.Disk)
		addRate(total.Network, s.Network)
	}
	return total, vms
}

func round(x float64) int64 { return int64(math.Round(x)) }

// rate returns nil if a counter was reset.
func rate(in, out int64, seconds float64) *atlasv1.ByteRate {
	if in < 0 || out < 0 {
		return nil
	}
	return &atlasv1.ByteRate{In: round(float64(in) / seconds), Out: round(float64(out) / seconds)}
}

func addRate(sum, r *atlasv1.ByteRate) {
	if r != nil {
		sum.In += r.In
		sum.Out += r.Out
	}
}

// coarsen adds s to samples. It averages s into the last one if they adjoin and end in the same coarse
// period, so gaps remain.
func coarsen(samples []sample, s sample) []sample {
	if len(samples) == 0 {
		return []sample{s}
	}
	last := &samples[len(samples)-1]
	samePeriod := last.End.Truncate(coarsePeriod).Equal(s.End.Truncate(coarsePeriod))
	if !samePeriod || !last.End.Equal(s.Start) {
		return append(samples, s)
	}
	weight := s.End.Sub(s.Start).Seconds() / s.End.Sub(last.Start).Seconds()
	mean := func(a, b int64) int64 { return a + round(float64(b-a)*weight) }
	meanRate := func(a, b *atlasv1.ByteRate) *atlasv1.ByteRate {
		if a == nil || b == nil {
			return nil
		}
		return &atlasv1.ByteRate{In: mean(a.In, b.In), Out: mean(a.Out, b.Out)}
	}
	last.End = s.End
	last.CPUMillicores = mean(last.CPUMillicores, s.CPUMillicores)
	last.MemoryBytes = mean(last.MemoryBytes, s.MemoryBytes)
	last.Disk = meanRate(last.Disk, s.Disk)
	last.Network = meanRate(last.Network, s.Network)
	return samples
}
