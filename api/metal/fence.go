package metal

import "time"

// FenceHeader carries a fence: a random value with which a caller keeps its requests from taking effect
// late. Reading a VM, even one that does not exist, with a fence makes that the VM's current one. The
// host refuses a change that carries any other with [CodeStaleFence]. The host's status and its regional
// configuration share a fence in the same way.
const FenceHeader = "X-Fence"

// FenceLifetime is how long a fence stays current after its last use.
const FenceLifetime = 30 * time.Second
