package vm_test

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
)

var noon = time.Date(2030, 1, 1, 12, 0, 0, 0, time.UTC)

// scenario holds the inputs of a decision.
type scenario struct {
	r   *vm.Record
	obs vm.Observation
	now time.Time
}

var compute = metalv1.Compute{CPUMillicores: 1000, MemoryMiB: 1024}

func link() *network.Link {
	return &network.Link{Guest: network.GuestConfig{MTU: 1400, Addresses: []netip.Prefix{netip.MustParsePrefix("192.168.0.2/24")}}}
}

// fresh returns a newly created VM.
func fresh() *scenario {
	r := &vm.Record{Name: "a", Generation: 1, Finalizers: []string{vm.Finalizer}}
	spec := testSpec()
	spec.Compute = compute
	r.Spec = vm.Desired{VMSpec: vm.Canonical(spec, "a"), Generation: 1, PowerGeneration: 1, Slot: 1, MAC: vm.MAC("a")}
	r.Status = vm.Status{State: metalv1.StateCreated, Addresses: []string{}}
	return &scenario{r, vm.Observation{Instance: vm.Instance{State: vm.Absent}}, noon}
}

// prepared returns a VM that is ready to launch.
func prepared() *scenario {
	s := fresh()
	s.r.Status.Checkpoint.Admitted = true
	s.obs.Disk = &vm.Disk{Path: "disk", Bytes: s.r.Spec.DiskMiB << 20}
	s.obs.Image, s.obs.ImagePinned, s.obs.Link = &image.Files{RootFS: "image"}, true, link()
	return s
}

// running returns a converged, running VM.
func running() *scenario {
	s := prepared()
	s.obs.Instance = vm.Instance{State: vm.Running, Compute: compute, StartedAt: noon.Add(-time.Hour)}
	s.r.Status.Checkpoint.Network = &s.obs.Link.Guest
	s.obs.SeedDigest = vm.GuestDataOf(s.r, 0).Digest()
	s.r.Status.Checkpoint.Attached = true
	s.record()
	return s
}

// replacedKeys returns a running VM whose new SSH keys are only in the seed.
func replacedKeys() *scenario {
	s := running()
	s.change(func(d *vm.Desired) { d.SSHKeys, d.SSHKeysGeneration = []string{"key"}, 2 })
	s.obs.SeedDigest = vm.GuestDataOf(s.r, 0).Digest()
	return s
}

// stopped returns a converged, stopped VM.
func stopped() *scenario {
	s := prepared()
	s.r.Spec.Power = metalv1.PowerStopped
	s.obs.Link = nil
	s.record()
	return s
}

func (s *scenario) decide() vm.Step { return vm.Decide(s.r, s.obs, s.now) }

// record decides and stores the resulting status.
func (s *scenario) record() vm.Step {
	step := s.decide()
	s.r.Status = step.Status
	return step
}

// change updates the desired state.
func (s *scenario) change(f func(*vm.Desired)) {
	f(&s.r.Spec)
	s.r.Spec.Generation++
	s.r.Metadata.Generation++
}

func (s *scenario) restart() {
	s.r.Spec.RestartGeneration++
	s.r.Metadata.Generation++
}

func (s *scenario) fail(action vm.Action, err error) {
	s.r.Status = vm.StatusAfterFailure(s.r, s.obs, action, err, s.now)
}

func power(p metalv1.PowerState) func(*vm.Desired) {
	return func(d *vm.Desired) { d.Power = p; d.PowerGeneration++ }
}

// expect describes a step. Zero fields other than do are not checked.
type expect struct {
	do    vm.Action
	state metalv1.State
	phase metalv1.Phase
	code  string
	after time.Duration
	check func(vm.Status) bool
}

var isApplied = func(s vm.Status) bool { return s.Generation == 2 && s.Error == nil && s.Phase == metalv1.PhaseReady }
var notApplied = func(s vm.Status) bool { return s.Generation == 1 }

func TestDecide(t *testing.T) {
	for name, c := range map[string]struct {
		scenario *scenario
		given    func(*scenario)
		want     expect
	}{
		// Startup.
		"admits new VM":          {fresh(), func(*scenario) {}, expect{do: vm.DoAdmit, state: metalv1.StateCreated}},
		"fetches image":          {prepared(), func(s *scenario) { s.obs.Image, s.obs.Disk, s.obs.Link = nil, nil, nil }, expect{do: vm.DoFetchImage, phase: metalv1.PhaseImage, state: metalv1.StateCreated}},
		"creates disk":           {prepared(), func(s *scenario) { s.obs.Disk, s.obs.Link = nil, nil }, expect{do: vm.DoCreateDisk, phase: metalv1.PhaseDisk}},
		"attaches network":       {prepared(), func(s *scenario) { s.obs.Link = nil }, expect{do: vm.DoAttach, phase: metalv1.PhaseNetwork, check: func(s vm.Status) bool { return s.Checkpoint.Attached }}},
		"launches":               {prepared(), func(*scenario) {}, expect{do: vm.DoLaunch, phase: metalv1.PhaseLaunch}},
		"becomes ready":          {running(), func(*scenario) {}, expect{state: metalv1.StateRunning, phase: metalv1.PhaseReady}},
		"adopts running process": {running(), func(s *scenario) { s.r.Status.Checkpoint = vm.Checkpoint{} }, expect{state: metalv1.StateRunning, check: func(s vm.Status) bool { return s.Checkpoint.Admitted && s.Checkpoint.Process != nil }, do: vm.DoNothing}},
		"launches paused VM":     {prepared(), func(s *scenario) { s.change(power(metalv1.PowerPaused)) }, expect{do: vm.DoLaunch}},
		"pauses":                 {running(), func(s *scenario) { s.change(power(metalv1.PowerPaused)) }, expect{do: vm.DoPause}},
		"creates disk for stopped VM": {prepared(), func(s *scenario) {
			s.change(power(metalv1.PowerStopped))
			s.obs.Disk, s.obs.Link = nil, nil
		}, expect{do: vm.DoCreateDisk}},
		"stopped VM converges":        {prepared(), func(s *scenario) { s.change(power(metalv1.PowerStopped)) }, expect{state: metalv1.StateStopped, check: isApplied}},
		"fetches image before launch": {prepared(), func(s *scenario) { s.obs.ImagePinned, s.obs.Image = false, nil }, expect{do: vm.DoFetchImage}},
		"stopped VM pins image":       {stopped(), func(s *scenario) { s.obs.ImagePinned, s.obs.Image = false, nil }, expect{do: vm.DoPinImage, state: metalv1.StateStopped, phase: metalv1.PhaseReady}},
		"running VM pins image":       {running(), func(s *scenario) { s.obs.ImagePinned, s.obs.Image = false, nil }, expect{do: vm.DoPinImage, state: metalv1.StateRunning, phase: metalv1.PhaseReady}},
		"ignores failed pin":          {running(), func(s *scenario) { s.obs.Image = nil }, expect{state: metalv1.StateRunning, phase: metalv1.PhaseReady}},

		// Disk limits.
		"limits running disk":         {running(), func(s *scenario) { s.change(func(d *vm.Desired) { d.DiskLimits.IOPS = 100 }) }, expect{do: vm.DoLimitDisk, check: notApplied}},
		"removes disk limits":         {running(), func(s *scenario) { s.obs.Instance.DiskLimits.IOPS = 100 }, expect{do: vm.DoLimitDisk}},
		"limits disk before resuming": {running(), func(s *scenario) { s.r.Spec.DiskLimits.IOPS, s.obs.Instance.State = 100, vm.Paused }, expect{do: vm.DoLimitDisk}},

		// Power.
		"resumes":                             {running(), func(s *scenario) { s.obs.Instance.State = vm.Paused }, expect{do: vm.DoResume, state: metalv1.StatePaused}},
		"stays paused":                        {running(), func(s *scenario) { s.change(power(metalv1.PowerPaused)); s.obs.Instance.State = vm.Paused }, expect{state: metalv1.StatePaused, check: isApplied}},
		"stop presses power button":           {running(), func(s *scenario) { s.change(power(metalv1.PowerStopped)) }, expect{do: vm.DoPowerButton, check: func(s vm.Status) bool { return s.Checkpoint.StopDeadline.Equal(noon.Add(90 * time.Second)) }}},
		"stop waits for guest":                {stopping(), func(s *scenario) { s.obs.ShutdownRequestedAt = s.now }, expect{after: 5 * time.Second}},
		"stop presses again":                  {stopping(), func(s *scenario) { s.obs.ShutdownRequestedAt = s.now; s.now = s.now.Add(5 * time.Second) }, expect{do: vm.DoPowerButton}},
		"stop waits until deadline":           {stopping(), func(s *scenario) { s.now = s.now.Add(88 * time.Second); s.obs.ShutdownRequestedAt = s.now }, expect{after: 2 * time.Second}},
		"stop kills at deadline":              {stopping(), func(s *scenario) { s.now = s.now.Add(90 * time.Second) }, expect{do: vm.DoKill}},
		"stop kills after clock change":       {stopping(), func(s *scenario) { s.now = s.now.Add(-time.Hour) }, expect{do: vm.DoKill}},
		"stop continues after daemon restart": {stopping(), func(*scenario) {}, expect{do: vm.DoPowerButton}},
		"stop resumes paused guest":           {stopping(), func(s *scenario) { s.obs.Instance.State = vm.Paused }, expect{do: vm.DoResume}},
		"stop resumes stuck guest":            {stopping(), func(s *scenario) { s.obs.Instance.State = vm.Stuck }, expect{do: vm.DoResume}},
		"stop kills halted process":           {stopping(), func(s *scenario) { s.obs.Instance.State = vm.Halted }, expect{do: vm.DoKill, state: metalv1.StateStopped, check: func(s vm.Status) bool { return s.Checkpoint.PoweredOff == nil }}},
		"stop detaches network": {stopping(), func(s *scenario) { s.obs.Instance = vm.Instance{State: vm.Absent} }, expect{do: vm.DoDetach, state: metalv1.StateStopped,
			check: func(s vm.Status) bool {
				return s.Checkpoint.StopDeadline == nil && s.Checkpoint.Process == nil && len(s.Checkpoint.Failures) == 0 && s.StartedAt == nil
			}}},
		"stop converges": {stopping(), func(s *scenario) {
			s.obs.Instance, s.obs.Link, s.obs.LastAction = vm.Instance{State: vm.Absent}, nil, vm.DoDetach
		}, expect{state: metalv1.StateStopped, check: func(s vm.Status) bool { return isApplied(s) && len(s.Addresses) == 0 }}},
		"power-on does not cancel stop": {stopping(), func(s *scenario) { s.change(power(metalv1.PowerRunning)) }, expect{do: vm.DoPowerButton}},
		"power-on launches after stop": {stopping(), func(s *scenario) {
			s.change(power(metalv1.PowerRunning))
			s.obs.Instance = vm.Instance{State: vm.Absent}
		}, expect{do: vm.DoLaunch, state: metalv1.StateStopped}},

		// Restarts.
		"restart stops guest":    {running(), func(s *scenario) { s.restart() }, expect{do: vm.DoPowerButton, check: func(s vm.Status) bool { return s.RestartGeneration == 0 }}},
		"restart launches":       {stopping(), func(s *scenario) { *s = *restarting(); s.obs.Instance = vm.Instance{State: vm.Absent} }, expect{do: vm.DoLaunch}},
		"restart converges":      {restarting(), func(s *scenario) { s.r.Status.Checkpoint.StopDeadline = nil; s.obs.Instance.RestartGeneration = 1 }, expect{state: metalv1.StateRunning, check: func(s vm.Status) bool { return s.RestartGeneration == 1 }}},
		"restart precedes pause": {running(), func(s *scenario) { s.restart(); s.change(power(metalv1.PowerPaused)) }, expect{do: vm.DoPowerButton}},
		"stop satisfies restart": {restarting(), func(s *scenario) {
			s.change(power(metalv1.PowerStopped))
			s.obs.Instance, s.obs.Link, s.r.Status.Checkpoint.Attached = vm.Instance{State: vm.Absent}, nil, false
		}, expect{state: metalv1.StateStopped, check: func(s vm.Status) bool { return s.RestartGeneration == 1 }}},

		// Guests that power themselves off.
		"power-off is recorded before kill": {running(), func(s *scenario) { s.obs.Instance.State = vm.Halted }, expect{do: vm.DoKill, state: metalv1.StateStopped,
			check: func(s vm.Status) bool {
				return *s.Checkpoint.PoweredOff == vm.PowerMark{PowerGeneration: 1} && s.Checkpoint.StopDeadline != nil
			}}},
		"power-off persists":             {poweredOff(), func(*scenario) {}, expect{do: vm.DoDetach, state: metalv1.StateStopped}},
		"power-off survives spec change": {poweredOff(), func(s *scenario) { s.change(func(d *vm.Desired) { d.Hostname = "b" }) }, expect{do: vm.DoDetach}},
		"power request ends power-off":   {poweredOff(), func(s *scenario) { s.change(power(metalv1.PowerRunning)) }, expect{do: vm.DoLaunch}},
		"restart ends power-off":         {poweredOff(), func(s *scenario) { s.restart() }, expect{do: vm.DoLaunch}},
		"running clears power-off":       {poweredOff(), func(s *scenario) { *s = *running(); s.r.Status.Checkpoint.PoweredOff = &vm.PowerMark{} }, expect{state: metalv1.StateRunning, check: func(s vm.Status) bool { return s.Checkpoint.PoweredOff == nil }}},
		"power-off with pending restart": {running(), func(s *scenario) { s.restart(); s.obs.Instance.State = vm.Halted }, expect{do: vm.DoKill, check: func(s vm.Status) bool { return s.Checkpoint.PoweredOff == nil && s.Checkpoint.StopDeadline != nil }}},
		"power-off during restart":       {restarting(), func(s *scenario) { s.obs.Instance.State = vm.Halted }, expect{do: vm.DoKill, check: func(s vm.Status) bool { return s.Checkpoint.PoweredOff == nil }}},
		"power-off with pending stop":    {running(), func(s *scenario) { s.change(power(metalv1.PowerStopped)); s.obs.Instance.State = vm.Halted }, expect{do: vm.DoKill, check: func(s vm.Status) bool { return s.Checkpoint.PoweredOff == nil }}},
		"powered-off VM converges": {poweredOff(), func(s *scenario) {
			s.change(func(d *vm.Desired) { d.MemoryMiB = 64 })
			s.r.Status.Checkpoint.Attached = false
		}, expect{state: metalv1.StateStopped, check: isApplied}},
		"power-off is not a crash":       {poweredOff(), func(s *scenario) { s.r.Status.Checkpoint.Attached = false }, expect{state: metalv1.StateStopped, check: func(s vm.Status) bool { return len(s.Checkpoint.Failures) == 0 }}},
		"repeats kill of halted process": {poweredOff(), func(s *scenario) { *s = *running(); s.obs.Instance.State = vm.Halted; s.record() }, expect{do: vm.DoKill}},

		// Crashes.
		"crash marks VM failed": {crashed(), func(*scenario) {}, expect{state: metalv1.StateFailed, phase: metalv1.PhaseLaunch, code: metalv1.CodeInternal, after: time.Second,
			check: func(s vm.Status) bool {
				return s.Checkpoint.Process == nil && s.Checkpoint.Failures[vm.DoLaunch].Count == 1
			}}},
		"host reboot is not a failure":      {crashed(), func(s *scenario) { s.obs.Instance.StoppedByHost = true }, expect{do: vm.DoLaunch, state: metalv1.StateStopped, check: func(s vm.Status) bool { return s.Error == nil }}},
		"relaunches after backoff":          {crashed(), func(s *scenario) { s.record(); s.now = s.now.Add(time.Second) }, expect{do: vm.DoLaunch, state: metalv1.StateFailed}},
		"spec change skips backoff":         {crashed(), func(s *scenario) { s.record(); s.change(power(metalv1.PowerRunning)) }, expect{do: vm.DoLaunch}},
		"restart skips backoff":             {crashed(), func(s *scenario) { s.record(); s.restart() }, expect{do: vm.DoLaunch}},
		"clock change skips backoff":        {crashed(), func(s *scenario) { s.record(); s.now = s.now.Add(-time.Hour) }, expect{do: vm.DoLaunch}},
		"exit with pending stop":            {crashed(), func(s *scenario) { s.change(power(metalv1.PowerStopped)) }, expect{do: vm.DoDetach, state: metalv1.StateStopped, check: func(s vm.Status) bool { return len(s.Checkpoint.Failures) == 0 }}},
		"exit during stop":                  {stopping(), func(s *scenario) { s.obs.Instance.State = vm.Absent }, expect{do: vm.DoDetach, state: metalv1.StateStopped}},
		"interrupted launch is not a crash": {prepared(), func(s *scenario) { s.r.Status.Phase = metalv1.PhaseLaunch }, expect{do: vm.DoLaunch, state: metalv1.StateCreated}},

		// I/O errors.
		"stuck guest is failed":        {running(), func(s *scenario) { s.obs.Instance.State = vm.Stuck }, expect{state: metalv1.StateFailed, code: metalv1.CodeInternal, after: time.Second}},
		"stuck guest is resumed":       {stuck(), func(s *scenario) { s.now = s.now.Add(time.Second) }, expect{do: vm.DoResume, state: metalv1.StateFailed}},
		"stuck after resume backs off": {stuck(), func(s *scenario) { s.now = s.now.Add(time.Second); s.obs.LastAction = vm.DoResume }, expect{after: 2 * time.Second}},
		"stuck again backs off":        {stuck(), func(s *scenario) { s.r.Status.State = metalv1.StateRunning }, expect{after: 2 * time.Second}},
		"recovery clears error":        {stuck(), func(s *scenario) { s.obs.Instance.State = vm.Running }, expect{state: metalv1.StateRunning, check: func(s vm.Status) bool { return s.Error == nil }}},
		"stuck guest can be stopped":   {stuck(), func(s *scenario) { s.change(power(metalv1.PowerStopped)) }, expect{do: vm.DoResume, check: func(s vm.Status) bool { return s.Checkpoint.StopDeadline != nil }}},
		"stuck counts as paused":       {stuck(), func(s *scenario) { s.change(power(metalv1.PowerPaused)) }, expect{state: metalv1.StatePaused, check: isApplied}},

		// Changes.
		"compute change needs restart": {running(), func(s *scenario) { s.change(func(d *vm.Desired) { d.MemoryMiB = 64 }) }, expect{state: metalv1.StateRunning, phase: metalv1.PhaseReady,
			check: func(s vm.Status) bool { return s.RestartRequired && s.Generation == 1 }}},
		"pending compute holds generation": {running(), func(s *scenario) {
			s.change(func(d *vm.Desired) { d.MemoryMiB = 64 })
			s.change(func(d *vm.Desired) { d.DiskMiB++ })
			s.obs.Disk.Bytes = s.r.Spec.DiskMiB << 20
		}, expect{check: func(s vm.Status) bool { return s.RestartRequired && s.Generation == 1 }}},
		"reverted compute converges": {running(), func(s *scenario) {
			s.change(func(d *vm.Desired) { d.MemoryMiB = 64 })
			s.record()
			s.change(func(d *vm.Desired) { d.Compute = compute })
		}, expect{check: func(s vm.Status) bool { return !s.RestartRequired && s.Generation == 3 }}},
		"restart applies compute": {running(), func(s *scenario) {
			s.change(func(d *vm.Desired) { d.MemoryMiB = 64 })
			s.obs.Instance.Compute.MemoryMiB = 64
		}, expect{check: isApplied}},
		"stopped VM applies compute": {stopped(), func(s *scenario) { s.change(func(d *vm.Desired) { d.MemoryMiB = 64 }) }, expect{check: func(s vm.Status) bool { return !s.RestartRequired && isApplied(s) }}},
		"grows disk online":          {running(), func(s *scenario) { s.change(func(d *vm.Desired) { d.DiskMiB++ }) }, expect{do: vm.DoGrowLiveDisk, phase: metalv1.PhaseDisk, check: notApplied}},
		"online growth needs image":  {running(), func(s *scenario) { s.change(func(d *vm.Desired) { d.DiskMiB++ }); s.obs.Image = nil }, expect{do: vm.DoFetchImage, phase: metalv1.PhaseImage}},
		"online growth converges":    {running(), func(s *scenario) { s.change(func(d *vm.Desired) { d.DiskMiB++ }); s.obs.Disk.Bytes += 1 << 20 }, expect{check: isApplied}},
		"grows disk offline":         {stopped(), func(s *scenario) { s.change(func(d *vm.Desired) { d.DiskMiB++ }) }, expect{do: vm.DoGrowDisk, phase: metalv1.PhaseDisk, check: notApplied}},
		"grows disk before launch": {stopped(), func(s *scenario) {
			s.change(func(d *vm.Desired) { d.DiskMiB++ })
			s.change(power(metalv1.PowerRunning))
		}, expect{do: vm.DoGrowDisk}},
		"launches despite failed growth": {stopped(), func(s *scenario) {
			s.change(func(d *vm.Desired) { d.DiskMiB++ })
			s.change(power(metalv1.PowerRunning))
			s.fail(vm.DoGrowDisk, vm.ErrInsufficientCapacity)
		}, expect{do: vm.DoAttach}},
		"lost disk is not recreated":     {stopped(), func(s *scenario) { s.obs.Disk = nil; s.change(power(metalv1.PowerRunning)) }, expect{state: metalv1.StateFailed, code: metalv1.CodeInternal}},
		"applies network change":         {running(), func(s *scenario) { s.change(func(d *vm.Desired) { d.Network.PublicMbps = 1 }); s.obs.Link = nil }, expect{do: vm.DoAttach, phase: metalv1.PhaseNetwork, check: notApplied}},
		"network change converges":       {running(), func(s *scenario) { s.change(func(d *vm.Desired) { d.Network.PublicMbps = 1 }) }, expect{check: isApplied}},
		"rechecks stale network":         {running(), func(s *scenario) { s.obs.LinkStale = true }, expect{do: vm.DoAttach, phase: metalv1.PhaseReady}},
		"rechecks network after restart": {running(), func(s *scenario) { s.obs.Link = nil }, expect{do: vm.DoAttach, phase: metalv1.PhaseReady}},
		"pushes guest network":           {running(), func(s *scenario) { s.obs.Link.Guest.MTU++ }, expect{do: vm.DoUpdateGuest, phase: metalv1.PhaseGuest}},
		"pushes SSH keys":                {running(), func(s *scenario) { s.change(func(d *vm.Desired) { d.SSHKeys = []string{"key"} }) }, expect{do: vm.DoUpdateGuest, phase: metalv1.PhaseGuest, check: notApplied}},
		"pushes metadata":                {running(), func(s *scenario) { s.change(func(d *vm.Desired) { d.Metadata = map[string]string{"k": "v"} }) }, expect{do: vm.DoUpdateGuest, check: notApplied}},
		"guest update converges": {running(), func(s *scenario) {
			s.change(func(d *vm.Desired) { d.Metadata = map[string]string{"k": "v"} })
			s.obs.SeedDigest = vm.GuestDataOf(s.r, 0).Digest()
		}, expect{check: isApplied}},
		"seed digest survives restart":     {running(), func(s *scenario) { s.obs.SeedDigest = "" }, expect{phase: metalv1.PhaseReady}},
		"installs keys":                    {replacedKeys(), func(*scenario) {}, expect{do: vm.DoInstallKeys, check: notApplied}},
		"pending keys hold the generation": {replacedKeys(), func(s *scenario) { s.obs.KeysRetryAt = s.now.Add(time.Minute) }, expect{after: time.Minute, check: notApplied}},
		"installs optional keys":           {replacedKeys(), func(s *scenario) { s.r.Spec.NoKeysToRevoke = true }, expect{do: vm.DoInstallKeys}},
		"confirmed keys converge":          {replacedKeys(), func(s *scenario) { s.obs.InstalledKeys = 2 }, expect{check: isApplied}},
		"keys wait while paused": {replacedKeys(), func(s *scenario) {
			s.r.Spec.Power, s.obs.Instance.State = metalv1.PowerPaused, vm.Paused
		}, expect{state: metalv1.StatePaused, check: notApplied}},

		// Observation.
		"from unknown to running":    {running(), func(s *scenario) { s.r.Status.State = metalv1.StateUnknown }, expect{state: metalv1.StateRunning}},
		"from unknown to stopped":    {stopped(), func(s *scenario) { s.r.Status.State = metalv1.StateUnknown }, expect{state: metalv1.StateStopped}},
		"from unknown to created":    {fresh(), func(s *scenario) { s.r.Status.State = metalv1.StateUnknown }, expect{do: vm.DoAdmit, state: metalv1.StateCreated}},
		"crash while unknown":        {crashed(), func(s *scenario) { s.r.Status.State = metalv1.StateUnknown }, expect{state: metalv1.StateFailed, after: time.Second}},
		"ignores start time jitter":  {running(), func(s *scenario) { s.obs.Instance.StartedAt = s.obs.Instance.StartedAt.Add(1900 * time.Millisecond) }, expect{check: func(s vm.Status) bool { return s.StartedAt.Equal(noon.Add(-time.Hour)) }}},
		"ignores small usage change": {running(), func(s *scenario) { s.r.Status.DiskUsedMiB = 1600; s.obs.Disk.UsedBytes = 1699 << 20 }, expect{check: func(s vm.Status) bool { return s.DiskUsedMiB == 1600 }}},
		"records large usage change": {running(), func(s *scenario) { s.r.Status.DiskUsedMiB = 1600; s.obs.Disk.UsedBytes = 1700 << 20 }, expect{check: func(s vm.Status) bool { return s.DiskUsedMiB == 1700 }}},

		// Teardown.
		"teardown removes process": {deleted(running()), func(*scenario) {}, expect{do: vm.DoRemoveRuntime, phase: metalv1.PhaseTeardownRuntime}},
		"teardown ignores backoff": {deleted(prepared()), func(s *scenario) { s.r.DeletionTimestamp = nil; s.fail(vm.DoLaunch, errors.New("")); deleted(s) }, expect{do: vm.DoRemoveRuntime,
			check: func(s vm.Status) bool { return s.Error == nil && len(s.Checkpoint.Failures) == 0 }}},
		"teardown repeats process removal": {tearingDown(metalv1.PhaseTeardownRuntime, ""), func(*scenario) {}, expect{do: vm.DoRemoveRuntime}},
		"teardown removes network":         {tearingDown(metalv1.PhaseTeardownRuntime, vm.DoRemoveRuntime), func(*scenario) {}, expect{do: vm.DoRemoveNetwork, phase: metalv1.PhaseTeardownNetwork, state: metalv1.StateStopped}},
		"teardown repeats network removal": {tearingDown(metalv1.PhaseTeardownNetwork, ""), func(*scenario) {}, expect{do: vm.DoRemoveNetwork}},
		"teardown removes disk":            {tearingDown(metalv1.PhaseTeardownNetwork, vm.DoRemoveNetwork), func(*scenario) {}, expect{do: vm.DoRemoveDisk, phase: metalv1.PhaseTeardownDisk, check: func(s vm.Status) bool { return len(s.Addresses) == 0 }}},
		"teardown repeats disk removal":    {tearingDown(metalv1.PhaseTeardownDisk, ""), func(*scenario) {}, expect{do: vm.DoRemoveDisk}},
		"teardown keeps disk in use":       {tearingDown(metalv1.PhaseTeardownDisk, vm.DoRemoveNetwork), func(s *scenario) { s.obs.Instance.State = vm.Running }, expect{do: vm.DoRemoveRuntime, phase: metalv1.PhaseTeardownRuntime}},
		"teardown removes record":          {tearingDown(metalv1.PhaseTeardownDisk, vm.DoRemoveDisk), func(*scenario) {}, expect{do: vm.DoRemoveRecord}},
		"teardown backs off":               {tearingDown(metalv1.PhaseTeardownNetwork, ""), func(s *scenario) { s.fail(vm.DoRemoveNetwork, errors.New("")) }, expect{after: time.Second, code: metalv1.CodeInternal, phase: metalv1.PhaseTeardownNetwork, state: metalv1.StateStopped}},
	} {
		t.Run(name, func(t *testing.T) {
			s := c.scenario
			c.given(s)
			before := vm.GuestDataOf(s.r, 0).Digest() + vm.NetworkDigest(s.r)
			step, again := s.decide(), s.decide()
			if !step.Status.Equal(again.Status) || step.Action != again.Action || step.After != again.After ||
				before != vm.GuestDataOf(s.r, 0).Digest()+vm.NetworkDigest(s.r) {
				t.Fatalf("Decide is not deterministic: %+v, then %+v", step, again)
			}
			got, obs := step.Status, c.want
			code := ""
			if got.Error != nil {
				code = got.Error.Code
			}
			if step.Action != obs.do || obs.state != "" && got.State != obs.state || obs.phase != "" && got.Phase != obs.phase || obs.code != "" && code != obs.code ||
				step.After != obs.after || obs.check != nil && !obs.check(got) {
				t.Fatalf("got action %q, after %v, state %s, phase %s, code %q (%+v); want %+v", step.Action, step.After, got.State, got.Phase, code, got, obs)
			}
		})
	}
}

// stopping returns a VM with a shutdown in progress.
func stopping() *scenario {
	s := running()
	s.change(power(metalv1.PowerStopped))
	s.record()
	return s
}

// restarting returns a VM that is shutting down for a restart.
func restarting() *scenario {
	s := running()
	s.restart()
	s.record()
	return s
}

// poweredOff returns a VM whose guest powered itself off and whose process was killed.
func poweredOff() *scenario {
	s := running()
	s.obs.Instance.State = vm.Halted
	s.record()
	s.obs.Instance = vm.Instance{State: vm.Absent}
	return s
}

// crashed returns a VM whose process exited unexpectedly.
func crashed() *scenario {
	s := running()
	s.obs.Instance = vm.Instance{State: vm.Absent}
	return s
}

// stuck returns a VM with a recorded I/O error.
func stuck() *scenario {
	s := running()
	s.obs.Instance.State = vm.Stuck
	s.record()
	return s
}

func deleted(s *scenario) *scenario {
	s.r.DeletionTimestamp = &noon
	return s
}

// tearingDown returns a deleted VM in phase p.
func tearingDown(p metalv1.Phase, done vm.Action) *scenario {
	s := deleted(prepared())
	s.r.Status.State, s.r.Status.Phase, s.obs.LastAction = metalv1.StateStopped, p, done
	return s
}

func TestStatusAfterFailure(t *testing.T) {
	secret := "open /var/lib/freehold/vms/a: exit status 1"
	for name, c := range map[string]struct {
		scenario *scenario
		action   vm.Action
		err      error
		state    metalv1.State
		code     string
		retry    time.Duration
	}{
		"download in progress":     {prepared(), vm.DoFetchImage, image.ErrFetching, metalv1.StateCreated, "", 0},
		"shutting down":            {prepared(), vm.DoFetchImage, image.ErrShuttingDown, metalv1.StateCreated, "", 0},
		"canceled":                 {prepared(), vm.DoLaunch, context.Canceled, metalv1.StateCreated, "", 0},
		"process exists":           {prepared(), vm.DoLaunch, vm.ErrConflict, metalv1.StateCreated, "", 0},
		"bad image":                {prepared(), vm.DoFetchImage, image.ErrIntegrity, metalv1.StateFailed, metalv1.CodeImageIntegrityFailed, 5 * time.Minute},
		"image conflict":           {prepared(), vm.DoFetchImage, image.ErrConflict, metalv1.StateFailed, metalv1.CodeImageContentConflict, 5 * time.Minute},
		"image unavailable":        {prepared(), vm.DoFetchImage, image.ErrUnavailable, metalv1.StateFailed, metalv1.CodeUnavailable, time.Second},
		"image larger than disk":   {prepared(), vm.DoCreateDisk, image.ErrTooLarge, metalv1.StateFailed, metalv1.CodeInvalidRequest, 5 * time.Minute},
		"full host":                {prepared(), vm.DoCreateDisk, vm.ErrInsufficientCapacity, metalv1.StateFailed, metalv1.CodeInsufficientCapacity, time.Second},
		"admission":                {fresh(), vm.DoAdmit, vm.ErrInsufficientCapacity, metalv1.StateFailed, metalv1.CodeInsufficientCapacity, 0},
		"address in use":           {prepared(), vm.DoAttach, network.ErrAddressInUse, metalv1.StateFailed, metalv1.CodeConflict, time.Second},
		"anything":                 {prepared(), vm.DoLaunch, errors.New(secret), metalv1.StateFailed, metalv1.CodeInternal, time.Second},
		"running VM stays running": {running(), vm.DoAttach, errors.New(secret), metalv1.StateRunning, metalv1.CodeInternal, time.Second},
		"online growth":            {running(), vm.DoGrowLiveDisk, vm.ErrInsufficientCapacity, metalv1.StateRunning, metalv1.CodeInsufficientCapacity, time.Second},
		"power button":             {stopping(), vm.DoPowerButton, errors.New(secret), metalv1.StateRunning, "", 0},
		"resume during stop":       {stopping(), vm.DoResume, errors.New(secret), metalv1.StateRunning, "", 0},
		"kill":                     {stopping(), vm.DoKill, errors.New(secret), metalv1.StateRunning, metalv1.CodeInternal, time.Second},
		"image pin":                {running(), vm.DoPinImage, errors.New(secret), metalv1.StateRunning, "", 0},
	} {
		t.Run(name, func(t *testing.T) {
			s := c.scenario
			s.fail(c.action, fmt.Errorf("%s: %w", c.action, c.err))
			got := s.r.Status
			code := ""
			if got.Error != nil {
				code = got.Error.Code
				if got.Error.Message == "" || c.code == metalv1.CodeInternal && slices.Contains([]string{secret, c.action.String() + ": " + secret}, got.Error.Message) {
					t.Errorf("message %q", got.Error.Message)
				}
			}
			retry := time.Duration(0)
			if f, failed := got.Checkpoint.Failures[c.action]; failed {
				retry = f.RetryAt.Sub(s.now)
			}
			if got.State != c.state || code != c.code || retry != c.retry {
				t.Fatalf("%s, %q, retried after %v; want %s, %q, %v", got.State, code, retry, c.state, c.code, c.retry)
			}
		})
	}
}

func TestFailureBackoff(t *testing.T) {
	s := prepared()
	var got []time.Duration
	for range 11 {
		s.fail(vm.DoLaunch, errors.New(""))
		d := s.r.Status.Checkpoint.Failures[vm.DoLaunch].RetryAt.Sub(s.now)
		got = append(got, d/time.Second)
		if step := s.decide(); step.Action != vm.DoNothing || step.After != d {
			t.Fatalf("during backoff: action %q, after %v", step.Action, step.After)
		}
		s.now = s.now.Add(d)
	}
	if !slices.Equal(got, []time.Duration{1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300}) {
		t.Fatalf("retry delays in seconds = %v", got)
	}
	s.now = s.now.Add(10 * time.Minute)
	s.fail(vm.DoLaunch, errors.New(""))
	if n := s.r.Status.Checkpoint.Failures[vm.DoLaunch].Count; n != 1 {
		t.Fatalf("failure count = %d after ten healthy minutes, want 1", n)
	}
	s.fail(vm.DoAttach, errors.New(""))
	if n := s.r.Status.Checkpoint.Failures[vm.DoAttach].Count; n != 1 {
		t.Fatalf("failure count of another action = %d, want 1", n)
	}
}

func TestFailedGrowthDoesNotBlockChanges(t *testing.T) {
	s := running()
	s.change(func(d *vm.Desired) { d.DiskMiB *= 2 })
	if step := s.decide(); step.Action != vm.DoGrowLiveDisk {
		t.Fatalf("action = %q, want disk growth", step.Action)
	}
	s.fail(vm.DoGrowLiveDisk, vm.ErrInsufficientCapacity)
	s.obs.LinkStale = true
	if step := s.decide(); step.Action != vm.DoAttach {
		t.Fatalf("action = %q, want the network change to proceed", step.Action)
	}
	s.obs.LinkStale = false
	if step := s.decide(); step.Action != vm.DoNothing || step.After == 0 {
		t.Fatalf("action %q, after %v", step.Action, step.After)
	}
}

func TestFailuresCountedPerAction(t *testing.T) {
	s := prepared()
	for range 5 {
		s.fail(vm.DoGrowDisk, vm.ErrInsufficientCapacity)
		s.fail(vm.DoLaunch, errors.New(""))
	}
	for _, a := range []vm.Action{vm.DoGrowDisk, vm.DoLaunch} {
		if n := s.r.Status.Checkpoint.Failures[a].Count; n != 5 {
			t.Errorf("%q failed %d times in a row", a, n)
		}
	}
}
