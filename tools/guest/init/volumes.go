package main

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"sync"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/testkit/workload/records"
)

// emptyFileSystem is an ext4 image. busybox can only create file systems without a journal, which
// do not survive a power cut.
const emptyFileSystem = "/usr/lib/empty.ext4"

// volumes serves the SCSI disks by name.
type volumes struct {
	// loadDriver is called on first use, so that other tests do not pay for it.
	loadDriver func() error

	mu sync.Mutex
	// mounted holds the workload's service for each mounted volume.
	mounted map[string]http.Handler
}

// open must be called before init leaves the initramfs, which has the driver.
func (v *volumes) open() error {
	dir, err := unix.Open("/scsi-modules", unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return fmt.Errorf("open the SCSI modules: %w", err)
	}
	v.loadDriver = sync.OnceValue(func() error { return loadModules(fmt.Sprint("/proc/self/fd/", dir)) })
	v.mounted = map[string]http.Handler{}
	return nil
}

func (v *volumes) register(mux *http.ServeMux) {
	handle := func(pattern string, serve func(http.ResponseWriter, *http.Request) error) {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			if err := serve(w, r); err != nil {
				http.Error(w, err.Error(), http.StatusBadGateway)
			}
		})
	}
	handle("GET /volumes", v.list)
	handle("PUT /volumes/{name}", v.prepare)
	handle("DELETE /volumes/{name}", v.unmount)
	handle("POST /volumes/{name}/stress", v.stress)
	handle("/volumes/{name}/", v.serveRecords)
}

// devices maps the name of each volume to its device.
func (v *volumes) devices() (map[string]string, error) {
	if err := v.loadDriver(); err != nil {
		return nil, err
	}
	devices := map[string]string{}
	disks, _ := filepath.Glob("/sys/block/sd*")
	for _, disk := range disks {
		// The name is the first designator. It follows two headers, which end with its length.
		const headers = 8
		page, err := os.ReadFile(disk + "/device/vpd_pg83")
		if err == nil && len(page) > headers {
			name := page[headers:][:page[headers-1]]
			devices[string(name)] = "/dev/" + filepath.Base(disk)
		}
	}
	return devices, nil
}

func (v *volumes) device(name string) (string, error) {
	devices, err := v.devices()
	if err != nil {
		return "", err
	}
	if devices[name] == "" {
		return "", fmt.Errorf("no volume is named %s; found %v", name, devices)
	}
	return devices[name], nil
}

func (v *volumes) list(w http.ResponseWriter, _ *http.Request) error {
	devices, err := v.devices()
	if err != nil {
		return err
	}
	sizes := map[string]uint64{}
	for name, device := range devices {
		size, err := deviceBytes(device)
		if err != nil {
			return fmt.Errorf("read the size of %s: %w", name, err)
		}
		sizes[name] = size >> 20
	}
	writeJSON(w, sizes)
	return nil
}

func mountPoint(name string) string { return "/run/volumes/" + name }

// prepare mounts a volume, and creates or grows its file system.
func (v *volumes) prepare(_ http.ResponseWriter, r *http.Request) error {
	name := r.PathValue("name")
	device, err := v.device(name)
	if err != nil {
		return err
	}
	if err := v.formatIfBlank(device); err != nil {
		return fmt.Errorf("format %s: %w", name, err)
	}
	if _, err := v.mount(name); err != nil {
		return err
	}
	return growFileSystem(mountPoint(name), device)
}

func (v *volumes) formatIfBlank(device string) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	disk, err := os.OpenFile(device, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer disk.Close()
	if _, err := ext4Label(disk); !errors.Is(err, errNotExt) {
		return err
	}
	image, err := os.Open(emptyFileSystem)
	if err != nil {
		return err
	}
	defer image.Close()
	_, err = disk.ReadFrom(image)
	return errors.Join(err, disk.Sync())
}

// mount mounts a volume if necessary, and returns the service that stores records on it.
func (v *volumes) mount(name string) (http.Handler, error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if service := v.mounted[name]; service != nil {
		return service, nil
	}
	device, err := v.device(name)
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(mountPoint(name), 0o755); err != nil {
		return nil, err
	}
	if err := unix.Mount(device, mountPoint(name), "ext4", unix.MS_NOATIME, ""); err != nil {
		return nil, fmt.Errorf("mount %s: %w", name, err)
	}
	mux := http.NewServeMux()
	records.Register(mux, filepath.Join(mountPoint(name), "records"))
	v.mounted[name] = http.StripPrefix("/volumes/"+name, mux)
	return v.mounted[name], nil
}

func (v *volumes) unmount(_ http.ResponseWriter, r *http.Request) error {
	name := r.PathValue("name")
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.mounted[name] == nil {
		return nil
	}
	if err := unix.Unmount(mountPoint(name), 0); err != nil {
		return fmt.Errorf("unmount %s: %w", name, err)
	}
	delete(v.mounted, name)
	return os.Remove(mountPoint(name))
}

func (v *volumes) serveRecords(w http.ResponseWriter, r *http.Request) error {
	service, err := v.mount(r.PathValue("name"))
	if err != nil {
		return err
	}
	service.ServeHTTP(w, r)
	return nil
}

// stress keeps several writes to the start of a volume in flight, until the volume disappears.
func (v *volumes) stress(_ http.ResponseWriter, r *http.Request) error {
	const writers, blockBytes = 4, 64 << 10
	device, err := v.device(r.PathValue("name"))
	if err != nil {
		return err
	}
	disk, err := os.OpenFile(device, os.O_WRONLY|unix.O_DIRECT|unix.O_DSYNC, 0)
	if err != nil {
		return err
	}
	block := make([]byte, blockBytes) // large allocations are aligned to pages, as direct I/O requires
	if _, err := disk.Write(block); err != nil {
		return errors.Join(err, disk.Close())
	}
	for i := range int64(writers) {
		go func() {
			defer disk.Close()
			for {
				if _, err := disk.WriteAt(block, 2*i*blockBytes); err != nil {
					return
				}
			}
		}()
	}
	return nil
}
