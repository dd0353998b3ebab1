// Package platforms tests kvtier on distribution kernels, which it boots in qemu with software
// emulation. Run it with "make test-platforms"; docs/reference/platforms.md lists what it covers.
//
// The test binary has two roles. On the host, each test boots a guest whose initramfs holds kvtier
// and a second build of this package. In the guest, testdata/init prepares the machine and runs the
// requested TestGuest functions as an ordinary user. Their output reaches the host on the console.
//
// To add a driver or a library to the guests, extend the lists in testdata/fetch-guest.sh.
package platforms
