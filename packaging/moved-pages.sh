#!/bin/sh
# Keeps the old links in moved-pages.txt working in a packaged copy of the manual.
#
#   moved-pages.sh markdown DIR   adds a pointer for each old page and section to DIR, which is a copy of docs/
#   moved-pages.sh redirects      prints the same pointers as mdBook's table of redirects
set -eu

usage='usage: moved-pages.sh markdown DIR | redirects'

# Prints each row with a third field, which is the link from the old page to the new place.
rows() {
    sed '/^#/d; /^$/d' "$(dirname "$0")/moved-pages.txt" | while read -r old new; do
        up=$(echo "$old" | sed 's|[^/]*$||; s|[^/]*/|../|g')
        echo "$old $new $up$new"
    done
}

case ${1:?$usage} in
    markdown)
        dir=${2:?$usage}
        rows | while read -r old new link; do
            page=$dir/${old%%#*}
            case $old in
                *#*)
                    heading=$(echo "${old#*#}" | sed 's/-/ /g; s/^./\U&/')
                    printf '\n## %s\n\nThis section has moved to [%s](%s).\n' "$heading" "$new" "$link" >>"$page"
                    ;;
                *) printf '# This page has moved\n\nSee [%s](%s).\n' "$new" "$link" >"$page" ;;
            esac
        done
        ;;
    redirects)
        echo '[output.html.redirect]'
        rows | sed 's/\.md/.html/g' | while read -r old _ link; do
            printf '"/%s" = "%s"\n' "$old" "$link"
        done
        ;;
    *)
        echo "$usage" >&2
        exit 2
        ;;
esac
