package api

import (
	"context"
	"net/http"
	"os"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/kernel/rest"
)

const (
	vmExportPath = vmPath + "/exports/{export}"
	tagExports   = "Exports"
	binaryType   = "application/octet-stream"

	// downloadStallTimeout is how long a caller may go without reading.
	downloadStallTimeout = 10 * time.Minute
)

// Exports manages the exports of VMs. See export.Manager for the contract.
type Exports interface {
	Create(ctx context.Context, vmID, id string, spec metalv1.ExportSpec) (*metalv1.Export, error)
	ReadDisk(ctx context.Context, vmID, id, disk string) (extent.Seq, error)
	OpenFile(vmID, id, file string) (*os.File, error)
	Delete(ctx context.Context, vmID, id string) error
}

// VMExportPath holds the parameters of a route for the export of a VM.
type VMExportPath struct {
	VMPath
	Export string `path:"export" doc:"Export ID: 1 to 64 characters of a-z, 0-9 and '-'."`
}

type vmExportInput struct {
	VMExportPath
	Body metalv1.ExportSpec
}

func (s *Server) registerVMExports() {
	rest.Register(s.api, route(tagExports, http.MethodPut, vmExportPath, "create-export", 0, "Open a read-only view of the disks of a virtual machine",
		"Repeating the request returns the same export while it is open."),
		func(ctx context.Context, in *vmExportInput) (*output[metalv1.Export], error) {
			return respond(s.Exports.Create(ctx, in.ID, in.Export, in.Body))
		})
	disk := route(tagExports, http.MethodGet, vmExportPath+"/disks/{disk}", "read-exported-disk", http.StatusOK, "Read a disk as a stream of extents",
		"The last frame says whether the stream is complete.")
	disk.Produces = binaryType
	s.api.Handle(disk, http.HandlerFunc(s.readExportedDisk))
	describePath(s.api.OpenAPI().Paths[disk.Path].Get, "The VM's ID.", "The export's ID.", "_boot, or the ID of a volume.")
	file := route(tagExports, http.MethodGet, vmExportPath+"/files/{file}", "read-exported-file", http.StatusOK, "Read the kernel or initrd", "")
	file.Produces = binaryType
	s.api.Handle(file, http.HandlerFunc(s.readExportedFile))
	describePath(s.api.OpenAPI().Paths[file.Path].Get, "The VM's ID.", "The export's ID.", "kernel or initrd.")
	rest.Register(s.api, route(tagExports, http.MethodDelete, vmExportPath, "delete-export", http.StatusNoContent, "End an export", ""),
		func(ctx context.Context, in *VMExportPath) (*struct{}, error) {
			return nil, s.Exports.Delete(ctx, in.ID, in.Export)
		})
}

func (s *Server) readExportedDisk(w http.ResponseWriter, r *http.Request) {
	extents, err := s.Exports.ReadDisk(r.Context(), r.PathValue("id"), r.PathValue("export"), r.PathValue("disk"))
	if err != nil {
		s.api.Fail(w, r, err)
		return
	}
	w.Header().Set("Content-Type", binaryType)
	w.WriteHeader(http.StatusOK)
	if r.Method == http.MethodHead {
		return
	}
	_ = http.NewResponseController(w).Flush() // finding the first extent can take long
	w, _ = rest.Bulk(w, r, downloadStallTimeout)
	_ = extent.Encode(w, extents) // the caller sees the error, or a stream without an end
}

func (s *Server) readExportedFile(w http.ResponseWriter, r *http.Request) {
	file, err := s.Exports.OpenFile(r.PathValue("id"), r.PathValue("export"), r.PathValue("file"))
	if err != nil {
		s.api.Fail(w, r, err)
		return
	}
	defer file.Close()
	w, _ = rest.Bulk(w, r, downloadStallTimeout)
	w.Header().Set("Content-Type", binaryType)
	http.ServeContent(w, r, "", time.Time{}, file)
}
