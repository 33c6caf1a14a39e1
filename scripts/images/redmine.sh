# Redmine on Puma, configured like the official redmine image. Its only database adapter is PostgreSQL's.
mapfile -t packages < <(with_dependencies redmine redmine-pgsql puma |
  grep -vE '^(perl|libperl|dpkg$|tar$|debconf$|dbconfig|ucf$|postgresql-client|hicolor)')
unpack "${packages[@]}" libc-bin busybox-static gosu
rm -rf "$root"/usr/share/{doc,man,locale} "$root"/usr/lib/*/{gconv,libx265*,libaom*}
link_busybox
add_user redmine 999 /home/redmine
home=/usr/src/redmine
# Upstream's layout. Debian's patches look for the Gemfile's adapter under the old path, and for data in an instance.
mkdir -p "$root/usr/src"
mv "$root/usr/share/redmine" "$root$home"
ln -s ../src/redmine "$root/usr/share/redmine"
ln -s ../share/javascript ../share/ruby-jquery-rails "$root/usr/src"
rm "$root$home"/{Gemfile.lock,instances,config/database.yml}
mkdir "$root$home/instances"
ln -s .. "$root$home/instances/default"
install -m 644 "$files/database.yml" "$root$home/config"
echo 'config.active_record.dump_schema_after_migration = false' >"$root$home/config/additional_environment.rb"
echo "gem 'puma'" >"$root$home/Gemfile.local"
mkdir -p "$root/home/redmine" "$root$home"/{files,log,plugins,tmp/pids,public/plugin_assets}
chown -R 999:999 "$root/home/redmine" "$root$home"
install_entrypoint
config='"Env":["PATH=/usr/local/bin:'$home'/bin:/usr/sbin:/usr/bin","RAILS_ENV=production","RAILS_LOG_TO_STDOUT=true",'
config+='"HOME=/home/redmine","LANG=C.UTF-8"],"WorkingDir":"'$home'",'
config+='"Entrypoint":["docker-entrypoint.sh"],"Cmd":["rails","server","-b","0.0.0.0"],'
config+='"ExposedPorts":{"3000/tcp":{}},"Volumes":{"'$home'/files":{}}'
