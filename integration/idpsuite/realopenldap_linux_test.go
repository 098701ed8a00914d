package idpsuite_test

import (
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	ldapAdmin    = "cn=admin,dc=example,dc=com"
	ldapPassword = "only-for-tests" // for the administrator and all users
)

// openLDAP is the directory that holds a real provider's accounts and groups.
type openLDAP struct {
	slapd   *daemon
	members map[string][]string // member DNs by group name
}

func startOpenLDAP(t *testing.T) *openLDAP {
	slapd := newDaemon(t, "slapd")
	l := &openLDAP{slapd: slapd, members: map[string][]string{}}
	slapd.configure("openldap", map[string]string{"PASSWORD": ldapPassword})
	slapd.write("password", []byte(ldapPassword))

	// With -d, slapd stays in the foreground.
	slapd.start(exec.Command("/usr/sbin/slapd", "-d", "none", "-f", slapd.path("slapd.conf"), "-h", l.ldapURL()))
	l.modify(string(must.Get(os.ReadFile(slapd.path("base.ldif")))))
	return l
}

func (l *openLDAP) ldapURL() string { return "ldap://" + l.slapd.address }

func userDN(name string) string  { return "uid=" + name + ",ou=people,dc=example,dc=com" }
func groupDN(name string) string { return "cn=" + name + ",ou=groups,dc=example,dc=com" }

func (l *openLDAP) addAccount(name string, groups ...string) {
	l.modify(fmt.Sprintf("dn: %s\nobjectClass: inetOrgPerson\ncn: %[2]s\nsn: %[2]s\nmail: %[2]s@example.com\n"+
		"userPassword: %s\n", userDN(name), name, ldapPassword))
	l.setGroups(name, groups...)
}

func (l *openLDAP) setGroups(name string, groups ...string) {
	for _, group := range groups {
		if l.members[group] == nil {
			l.members[group] = []string{ldapAdmin} // a groupOfNames cannot be empty
			l.modify(fmt.Sprintf("dn: %s\nobjectClass: groupOfNames\nmember: %s\n", groupDN(group), ldapAdmin))
		}
	}

	for group, members := range l.members {
		members = slices.DeleteFunc(members, func(dn string) bool { return dn == userDN(name) })
		if slices.Contains(groups, group) {
			members = append(members, userDN(name))
		}

		l.members[group] = members
		l.modify(fmt.Sprintf("dn: %s\nchangetype: modify\nreplace: member\nmember: %s\n",
			groupDN(group), strings.Join(members, "\nmember: ")))
	}
}

func (l *openLDAP) deleteAccount(name string) {
	l.setGroups(name)
	l.modify(fmt.Sprintf("dn: %s\nchangetype: delete\n", userDN(name)))
}

// modify applies LDIF records. A record without a changetype adds an entry.
func (l *openLDAP) modify(ldif string) {
	l.slapd.write("change.ldif", []byte(ldif))
	l.slapd.run("ldapmodify", "-a", "-x", "-H", l.ldapURL(), "-D", ldapAdmin, "-y", "password", "-f", "change.ldif")
}
