//go:build integration

package atlas

import (
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func (s sandbox) volume(name string) atlasv1.VolumeStatus {
	s.Helper()
	volume, err := client.Volumes(s.client).Get(s.Context(), name)
	s.must(err)
	return volume.Status
}

// guestVolume makes a guest mount a volume, with PUT, or unmount it, with DELETE.
func (s sandbox) guestVolume(method, vm, volume string) {
	s.Helper()
	c := &http.Client{Timeout: time.Minute, Transport: &http.Transport{DisableKeepAlives: true}}
	guest := apitest.Client{T: s.T, URL: "http://" + s.vm(vm).PublicIPv4.String(), HTTP: c}
	wait.NoError(s, vm+" accepts "+method+" for "+volume, func() error {
		response, err := guest.Try(method, "/volumes/"+volume, nil)
		if err == nil && response.Status != http.StatusOK {
			return fmt.Errorf("status %d: %s", response.Status, response.Body)
		}
		return err
	})
}

// checkRecords requires a volume to have the records that it had before.
func (s sandbox) checkRecords(vm, volume, before string) {
	s.Helper()
	if after := s.records(vm, volume); before == "" || !strings.HasPrefix(after, before) {
		s.Fatalf("%s had the records %s\nand now has %s", volume, before, after)
	}
}

// records returns a volume's records, except the last one, which may not be synced.
func (s sandbox) records(vm, volume string) string {
	s.Helper()
	numbers := strings.Fields(s.get(vm, "/volumes/"+volume+"/records"))
	return strings.Join(numbers[:max(0, len(numbers)-1)], " ")
}

// onlyVolumes waits until the hosts have one copy of each named volume, and no files of any other.
func (s sandbox) onlyVolumes(names ...string) {
	s.Helper()
	wait.Until(s, fmt.Sprintf("the hosts have only the volumes %v", names), func() ([]string, bool) {
		files, _ := filepath.Glob(filepath.Join(s.baseDir("*"), storage.VolumesDir, "*"))
		for _, name := range names {
			volume := s.volume(name)
			prefix := filepath.Join(s.baseDir(volume.Host), storage.VolumesDir, volume.ID)
			isOwn := func(file string) bool { return strings.HasPrefix(file, prefix) }
			if !slices.ContainsFunc(files, isOwn) {
				return files, false
			}
			files = slices.DeleteFunc(files, isOwn)
		}
		return files, len(files) == 0
	})
}
