/* Makes a static program resolve names by /etc/hosts and DNS only, which glibc has built in since 2.34.
 * Otherwise it loads the modules that the host's /etc/nsswitch.conf names, and can crash in them. */
#include <nss.h>

#if !__GLIBC_PREREQ(2, 34)
#error "static programs need glibc 2.34 or newer to resolve names"
#endif

__attribute__((constructor)) static void use_built_in_lookups(void) {
    __nss_configure_lookup("hosts", "files dns");
    __nss_configure_lookup("passwd", "files");
}
