package vm

import "cmp"

// Action is one operation on the host. Every action can be repeated after an interruption.
type Action string

// Actions. The values are stored as the keys of [Checkpoint.Failures] and must not change.
const (
	DoNothing       Action = ""
	DoAdmit         Action = "admit" // reserve host capacity
	DoFetchImage    Action = "fetch-image"
	DoPinImage      Action = "pin-image" // protect the image from pruning
	DoCreateDisk    Action = "create-disk"
	DoGrowDisk      Action = "grow-disk"
	DoGrowLiveDisk  Action = "grow-live-disk"
	DoLimitDisk     Action = "limit-disk"
	DoAttachVolumes Action = "attach-volumes" // or grow them
	DoDetachVolumes Action = "detach-volumes"
	DoCloseDisks    Action = "close-disks" // the shared disks of a process that has exited
	DoLoadCDs       Action = "load-cds"    // fetch the discs, and insert or eject them
	DoRestore       Action = "restore"
	DoRecover       Action = "recover" // install the files of a VM that has failed over
	DoAttach        Action = "attach"
	DoDetach        Action = "detach"
	DoLaunch        Action = "launch"
	DoUpdateGuest   Action = "update-guest" // write the seed and update the metadata service
	DoInstallKeys   Action = "install-keys"
	DoThaw          Action = "thaw"
	DoPowerButton   Action = "power-button"
	DoKill          Action = "kill"
	DoPause         Action = "pause"
	DoResume        Action = "resume"
	DoRemoveRuntime Action = "remove-runtime"
	DoRemoveNetwork Action = "remove-network"
	DoRemoveDisk    Action = "remove-disk"
	DoRemoveRecord  Action = "remove-record"
)

var actionText = map[Action]string{
	DoAdmit:         "reserve capacity",
	DoFetchImage:    "fetch the image",
	DoPinImage:      "pin the image",
	DoCreateDisk:    "create the disk",
	DoGrowDisk:      "grow the disk",
	DoGrowLiveDisk:  "grow the disk of the running guest",
	DoLimitDisk:     "set the disk limits",
	DoAttachVolumes: "attach the volumes",
	DoDetachVolumes: "detach the volumes",
	DoCloseDisks:    "close the shared disks",
	DoLoadCDs:       "load the CDs",
	DoRestore:       "replace the disks",
	DoRecover:       "recover the saved state",
	DoAttach:        "set up the network",
	DoDetach:        "detach the network",
	DoLaunch:        "start the process",
	DoUpdateGuest:   "update the guest data",
	DoInstallKeys:   "install the SSH keys",
	DoThaw:          "thaw the guest's file systems",
	DoPowerButton:   "press the power button",
	DoKill:          "kill the process",
	DoPause:         "pause",
	DoResume:        "resume",
	DoRemoveRuntime: "remove the process",
	DoRemoveNetwork: "remove the network",
	DoRemoveDisk:    "remove the disk",
	DoRemoveRecord:  "remove the record",
}

// String returns a verb phrase for logs and error messages.
func (a Action) String() string { return cmp.Or(actionText[a], string(a)) }
