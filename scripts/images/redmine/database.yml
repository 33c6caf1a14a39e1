production:
  adapter: postgresql
  host: <%= ENV['REDMINE_DB_POSTGRES'].inspect %>
  port: <%= ENV.fetch('REDMINE_DB_PORT', '5432').inspect %>
  username: <%= ENV.fetch('REDMINE_DB_USERNAME', 'postgres').inspect %>
  password: <%= ENV.fetch('REDMINE_DB_PASSWORD', '').inspect %>
  database: <%= ENV.fetch('REDMINE_DB_DATABASE') { ENV.fetch('REDMINE_DB_USERNAME', 'postgres') }.inspect %>
  encoding: <%= ENV.fetch('REDMINE_DB_ENCODING', 'utf8').inspect %>
