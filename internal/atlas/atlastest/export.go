package atlastest

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
)

const exportIdleTimeout = 10 * time.Minute

type export struct {
	view metalv1.Export
	moment
	restorePoint string
	// base is what the incremental disks are compared with.
	base   map[string]content
	files  map[string]string
	usedAt time.Time
}

// Identity returns the identity of a VM, which must exist.
func (h *Host) Identity(vm string) metalv1.Identity {
	defer h.lock()()
	return h.vms[vm].identity()
}

func (m *machine) identity() metalv1.Identity {
	given, d := m.spec.Identity, digest(m.id)
	return metalv1.Identity{
		MAC:        cmp.Or(given.MAC, fmt.Sprintf("52:54:00:%s:%s:%s", d[:2], d[2:4], d[4:6])),
		UUID:       cmp.Or(given.UUID, "00000000-0000-4000-8000-"+d[:12]),
		InstanceID: cmp.Or(given.InstanceID, m.id),
	}
}

// Exports returns the IDs of the open exports of all VMs, sorted.
func (h *Host) Exports() (ids []string) {
	defer h.lock()()
	for _, m := range h.vms {
		ids = slices.AppendSeq(ids, maps.Keys(m.exports))
	}
	slices.Sort(ids)
	return ids
}

// EndExports ends all exports, as a restart of metald does.
func (h *Host) EndExports() {
	defer h.lock()()
	for _, m := range h.vms {
		m.exports = nil
	}
}

// endExports ends the exports of a restore point or, if that is empty, of the present moment.
func (m *machine) endExports(restorePoint string) {
	maps.DeleteFunc(m.exports, func(_ string, e *export) bool { return e.restorePoint == restorePoint })
}

func (h *Host) expireExports(m *machine) {
	maps.DeleteFunc(m.exports, func(_ string, e *export) bool {
		disksChanged := e.restorePoint == "" && !slices.Equal(e.sizes, h.capture(m).sizes)
		return disksChanged || m.deleting || time.Since(e.usedAt) >= exportIdleTimeout
	})
}

func (h *Host) createExport(m *machine, id string, spec metalv1.ExportSpec) (any, *metalv1.Fault) {
	if e := m.exports[id]; e != nil {
		e.usedAt = time.Now()
		return e.view, nil
	}
	if fault := m.checkDisks(); fault != nil {
		return nil, fault
	}
	e := &export{restorePoint: spec.RestorePoint, base: map[string]content{}, files: map[string]string{}, usedAt: time.Now()}
	e.view = metalv1.Export{ID: id, TakenAt: time.Now().UTC(), Frozen: m.observed.State == metalv1.StateRunning, Identity: m.identity()}
	var base moment
	if spec.RestorePoint == "" {
		m.endExports("")
		e.moment = h.capture(m)
		base = m.tracked[spec.Since]
		m.tracked = map[string]moment{spec.Since: base, id: e.moment}
	} else {
		p := m.restorePoint(spec.RestorePoint)
		if p == nil {
			return nil, faultf(metalv1.CodeNotFound, "restore point not found")
		}
		e.moment = p.moment
		e.view.TakenAt, e.view.Frozen = p.view.TakenAt, p.view.Frozen
	}
	for _, d := range e.sizes {
		incremental := base.sizeOf(d.Name) == d.SizeMiB
		if incremental {
			e.base[d.Name] = base.data[d.Name]
		}
		e.view.Disks = append(e.view.Disks, metalv1.ExportedDisk{DiskSize: d, Incremental: incremental})
	}
	e.addBoot(m.spec.Image)
	if m.exports == nil {
		m.exports = map[string]*export{}
	}
	m.exports[id] = e
	return e.view, nil
}

// addBoot adds how the VM boots. The host downloads no image, so the content of a file is its digest.
func (e *export) addBoot(image metalv1.ImageSpec) {
	for name, source := range map[string]*metalv1.ImageSource{"kernel": image.Kernel, "initrd": image.Initrd} {
		if source != nil {
			e.files[name] = source.SHA256
		}
	}
	e.view.Files = slices.Sorted(maps.Keys(e.files))
	e.view.FirmwareVars = e.firmwareVars
	e.view.TPMState = e.tpmState
	if image.Kernel == nil {
		e.view.Firmware = cmp.Or(image.Firmware, metalv1.FirmwareBIOS)
	}
}

// useExport returns the export that req names, or an empty one.
func (h *Host) useExport(req *http.Request) *export {
	defer h.lock()()
	if m := h.vms[req.PathValue("id")]; m != nil {
		if e := m.exports[req.PathValue("child")]; e != nil {
			e.usedAt = time.Now()
			return e
		}
	}
	return &export{}
}

func (h *Host) routeExports() {
	childRoute(h, "PUT /v1/vms/{id}/exports/{child}", h.createExport)
	handle(h, "DELETE /v1/vms/{id}/exports/{child}", http.StatusOK, func(req *http.Request, _ none) (any, *metalv1.Fault) {
		if m := h.vms[req.PathValue("id")]; m != nil {
			delete(m.exports, req.PathValue("child"))
		}
		return none{}, nil
	})
	h.Handle("GET /v1/vms/{id}/exports/{child}/disks/{name}", func(w http.ResponseWriter, req *http.Request) {
		e, name := h.useExport(req), req.PathValue("name")
		if e.sizeOf(name) == 0 {
			WriteError(w, metalv1.CodeNotFound, "export or disk not found")
			return
		}
		_ = extent.Encode(w, e.data[name].changes(e.base[name])) // an error means that the client is gone
	})
	h.Handle("GET /v1/vms/{id}/exports/{child}/files/{name}", func(w http.ResponseWriter, req *http.Request) {
		data, ok := h.useExport(req).files[req.PathValue("name")]
		if !ok {
			WriteError(w, metalv1.CodeNotFound, "export or file not found")
			return
		}
		_, _ = io.WriteString(w, data) // an error means that the client is gone
	})
}
